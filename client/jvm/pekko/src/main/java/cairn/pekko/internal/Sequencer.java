package cairn.pekko.internal;

import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;

/** Runs the calls for one persistence id in the order of their arrival, one at a time. */
public final class Sequencer {
  private final Map<String, CompletableFuture<?>> latest = new ConcurrentHashMap<>();

  /** Starts {@code call} once the previous one has succeeded or failed. */
  public <T> CompletionStage<T> run(String persistenceId, Supplier<CompletionStage<T>> call) {
    CompletableFuture<T> result = new CompletableFuture<>();
    CompletableFuture<?> previous = latest.put(persistenceId, result);
    CompletableFuture<?> turn =
        previous == null
            ? CompletableFuture.completedFuture(null)
            : previous.exceptionally(_ -> null);
    turn.thenCompose(_ -> call.get())
        .whenComplete((value, error) -> {
          latest.remove(persistenceId, result);
          if (error == null) {
            result.complete(value);
          } else {
            result.completeExceptionally(
                error instanceof CompletionException ? error.getCause() : error);
          }
        });
    return result;
  }
}
