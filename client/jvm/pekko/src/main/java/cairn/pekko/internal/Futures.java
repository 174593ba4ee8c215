package cairn.pekko.internal;

import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import scala.concurrent.Future;
import scala.concurrent.Promise;

/** Converts Java's futures to Scala's. */
public final class Futures {
  private Futures() {}

  /**
   * Unlike Scala's own converter, removes the {@link CompletionException}, so that actors see the
   * cause.
   */
  public static <T> Future<T> toScala(CompletionStage<T> stage) {
    Promise<T> promise = Promise.apply();
    stage.whenComplete((value, error) -> {
      if (error == null) {
        promise.success(value);
      } else {
        promise.failure(error instanceof CompletionException ? error.getCause() : error);
      }
    });
    return promise.future();
  }

  public static Future<Void> toScalaVoid(CompletionStage<?> stage) {
    return toScala(stage.thenAccept(_ -> {}));
  }
}
