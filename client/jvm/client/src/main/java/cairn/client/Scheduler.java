package cairn.client;

import cairn.api.v1.ClusterGrpc;
import cairn.api.v1.StatusRequest;
import cairn.api.v1.StatusResponse;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** Owns the event loop: runs operations on it, and hands their results to the user's executor. */
final class Scheduler {
  private final ScheduledThreadPoolExecutor loop =
      new ScheduledThreadPoolExecutor(1, Scheduler::newThread);
  private final Set<Operation<?>> running = new HashSet<>();
  private final Endpoints endpoints;
  private final Duration timeout;
  private final Executor callbacks;
  private boolean closed;

  Scheduler(ClientSettings settings, Executor callbacks) {
    loop.setRemoveOnCancelPolicy(true);
    // The thread ends when it is idle. A shutdown would reject gRPC's last callbacks.
    loop.setKeepAliveTime(5, TimeUnit.SECONDS);
    loop.allowCoreThreadTimeOut(true);
    this.endpoints = new Endpoints(settings, loop);
    this.timeout = settings.timeout();
    this.callbacks = callbacks;
  }

  private static Thread newThread(Runnable task) {
    Thread thread = new Thread(task, "cairn-client");
    thread.setDaemon(true);
    return thread;
  }

  /** Runs {@code body} once per attempt. Any thread may call this. */
  <T> CompletableFuture<T> run(Supplier<String> description, Consumer<Attempt<T>> body) {
    Operation<T> operation =
        new Operation<>(loop, endpoints, timeout, description, attempt -> pinned(attempt, body));
    CompletableFuture<T> result = new CompletableFuture<>();
    operation.result.whenComplete((value, error) -> {
      running.remove(operation);
      deliver(
          error == null ? () -> result.complete(value) : () -> result.completeExceptionally(error));
    });
    loop.execute(() -> {
      running.add(operation);
      if (closed) {
        operation.abort("the client is closed");
      } else {
        operation.attempt();
      }
    });
    return result;
  }

  void execute(Runnable task) {
    loop.execute(task);
  }

  void close() {
    loop.execute(() -> {
      closed = true;
      List.copyOf(running).forEach(operation -> operation.abort("the client is closed"));
      endpoints.close();
    });
  }

  private void deliver(Runnable completion) {
    try {
      callbacks.execute(completion);
    } catch (RejectedExecutionException shutDown) {
      completion.run();
    }
  }

  /** Learns the cluster id before the first request is sent. */
  private <T> void pinned(Attempt<T> attempt, Consumer<Attempt<T>> body) {
    if (endpoints.isPinned()) {
      body.accept(attempt);
      return;
    }
    status(
        attempt,
        status -> {
          endpoints.pin(status.getClusterId());
          body.accept(attempt);
        });
  }

  /**
   * Asks for the status of a node that is a member. Any other node only reports its configuration.
   */
  static void status(Attempt<?> attempt, Consumer<StatusResponse> then) {
    ShortCall.send(
        attempt,
        ClusterGrpc.getStatusMethod(),
        StatusRequest.getDefaultInstance(),
        responses -> {
          StatusResponse status = responses.getFirst();
          if (status.getNodesCount() == 0) {
            attempt.fail(Failures.unavailable("the node has not joined a cluster yet"));
          } else {
            then.accept(status);
          }
        });
  }
}
