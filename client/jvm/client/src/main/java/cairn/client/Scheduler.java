package cairn.client;

import cairn.api.v1.ClusterGrpc;
import cairn.api.v1.Failure;
import cairn.api.v1.StatusRequest;
import cairn.api.v1.StatusResponse;
import cairn.shaded.io.netty.channel.EventLoop;
import cairn.shaded.io.netty.channel.MultiThreadIoEventLoopGroup;
import cairn.shaded.io.netty.channel.nio.NioIoHandler;
import cairn.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** Owns the event loop: runs operations on it, and hands their results to the user's executor. */
final class Scheduler {
  /** One sweep checks the timeouts of all attempts, which is cheaper than a timer for each. */
  private static final long SWEEP_INTERVAL_MILLIS = 25;

  private static final Failure CLOSED = Failures.local("the client is closed");

  final Endpoints endpoints;
  final Duration timeout;

  private final EventLoop loop =
      new MultiThreadIoEventLoopGroup(
              1, new DefaultThreadFactory("cairn-client", true), NioIoHandler.newFactory())
          .next();
  private final Set<Operation<?>> running = new HashSet<>();
  private final Executor callbacks;
  private boolean sweepScheduled;
  private boolean closed;

  Scheduler(ClientSettings settings, Executor callbacks) {
    this.endpoints = new Endpoints(settings, loop, this::execute);
    this.timeout = settings.timeout();
    this.callbacks = callbacks;
  }

  /** Runs {@code body} once per attempt. Any thread may call this. */
  <T> CompletableFuture<T> run(Supplier<String> description, Consumer<Attempt<T>> body) {
    return run(System.nanoTime(), description, body);
  }

  /** For a step of a call that began at {@code started}, and whose steps share one timeout. */
  <T> CompletableFuture<T> run(
      long started, Supplier<String> description, Consumer<Attempt<T>> body) {
    Operation<T> operation =
        new Operation<>(this, started, description, attempt -> pinned(attempt, body));
    try {
      loop.execute(() -> start(operation));
    } catch (RejectedExecutionException _) {
      operation.result.completeExceptionally(operation.error(CLOSED, ""));
    }
    return operation.result;
  }

  private void start(Operation<?> operation) {
    if (closed) {
      operation.abort(CLOSED);
      return;
    }
    running.add(operation);
    scheduleSweep();
    operation.attempt();
  }

  /** Forgets an operation that has ended, and has the user's executor complete its result. */
  void finish(Operation<?> operation, Runnable completion) {
    running.remove(operation);
    try {
      callbacks.execute(completion);
    } catch (RejectedExecutionException shutDown) {
      completion.run();
    }
  }

  /** Runs a task on the loop, unless the client is closed. Any thread may call this. */
  void execute(Runnable task) {
    try {
      loop.execute(guarded(task));
    } catch (RejectedExecutionException _) {
      // Every operation has ended.
    }
  }

  void schedule(Runnable task, long nanos) {
    loop.schedule(guarded(task), nanos, TimeUnit.NANOSECONDS);
  }

  /** The operations that waited for a failed task would time out, and blame the node. */
  private Runnable guarded(Runnable task) {
    return () -> {
      try {
        task.run();
      } catch (RuntimeException | Error error) {
        abortAll(Failures.local(error));
      }
    };
  }

  private void scheduleSweep() {
    if (!sweepScheduled && !running.isEmpty()) {
      sweepScheduled = true;
      schedule(this::sweep, TimeUnit.MILLISECONDS.toNanos(SWEEP_INTERVAL_MILLIS));
    }
  }

  private void sweep() {
    sweepScheduled = false;
    long now = System.nanoTime();
    running.stream().filter(each -> each.isOverdue(now)).toList().forEach(Operation::timeOut);
    scheduleSweep();
  }

  void close() {
    execute(() -> {
      closed = true;
      abortAll(CLOSED);
      endpoints.close();
      // The quiet period lets gRPC close its connections.
      loop.parent().shutdownGracefully();
    });
  }

  private void abortAll(Failure failure) {
    List.copyOf(running).forEach(operation -> operation.abort(failure));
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
          endpoints.pin(status);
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
