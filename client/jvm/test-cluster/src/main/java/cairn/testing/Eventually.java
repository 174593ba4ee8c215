package cairn.testing;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/** Waits for conditions and results, with a deadline that suits a busy machine. */
public final class Eventually {
  /** How long a test waits for anything. */
  public static final Duration DEADLINE = Duration.ofSeconds(90);

  private Eventually() {}

  /** Polls until {@code probe} has a value. */
  public static <T> T get(String what, Supplier<Optional<T>> probe) {
    long started = System.nanoTime();
    while (System.nanoTime() - started < DEADLINE.toNanos()) {
      Optional<T> value = probe.get();
      if (value.isPresent()) {
        return value.get();
      }
      LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(50));
    }
    throw new AssertionError("timed out waiting until " + what);
  }

  /** Polls until {@code condition} holds. */
  public static void holds(String what, BooleanSupplier condition) {
    get(what, () -> Optional.of(condition.getAsBoolean()).filter(Boolean::booleanValue));
  }

  /** The result of a stage. */
  public static <T> T await(CompletionStage<T> stage) {
    return stage
        .toCompletableFuture()
        .copy()
        .orTimeout(DEADLINE.toSeconds(), TimeUnit.SECONDS)
        .join();
  }

  /** The error of a stage that must fail. */
  public static Throwable awaitFailure(CompletionStage<?> stage) {
    Throwable error = await(stage.handle((_, thrown) -> thrown));
    if (error == null) {
      throw new AssertionError("expected a failure, but got " + await(stage));
    }
    return error instanceof CompletionException ? error.getCause() : error;
  }
}
