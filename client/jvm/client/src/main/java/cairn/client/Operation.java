package cairn.client;

import cairn.api.v1.Applied;
import cairn.api.v1.Failure;
import cairn.api.v1.Reason;
import cairn.api.v1.Retry;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One call with its retries, backoff and failover.
 *
 * <p>Once an attempt may have been applied, only a success or {@link Attempt#refuse} settles the
 * outcome. Any other end is an {@link UnknownOutcomeException}.
 */
final class Operation<T> {
  private static final long PAUSE_MILLIS_MIN = 10;
  private static final long PAUSE_MILLIS_MAX = 400;

  final CompletableFuture<T> result = new CompletableFuture<>();

  private final Scheduler scheduler;
  private final Supplier<String> description;
  private final Consumer<Attempt<T>> body;
  private final long started;

  private Try latest;
  private long attemptNanos;
  private long extraNanos;
  private long pauseMillis = PAUSE_MILLIS_MIN;
  private int refusals;
  private boolean mayBeApplied;
  private boolean finished;

  Operation(
      Scheduler scheduler, long started, Supplier<String> description, Consumer<Attempt<T>> body) {
    this.started = started;
    this.scheduler = scheduler;
    this.description = description;
    this.body = body;
    // Leaves time for another endpoint if this one is silent.
    this.attemptNanos = scheduler.timeout.toNanos() / 5;
  }

  void attempt() {
    if (finished) {
      return;
    }
    try {
      latest = new Try();
      body.accept(latest);
    } catch (RuntimeException | Error error) {
      abort(Failures.local(error));
    }
  }

  /** Ends the operation without a further attempt. */
  void abort(Failure failure) {
    if (latest != null) {
      latest.fail(failure);
    }
    giveUp(failure, "");
  }

  /** Whether the current attempt has used up its own time, or that of the operation. */
  boolean isOverdue(long now) {
    return !latest.ended
        && (now - latest.began >= attemptNanos + latest.allowedNanos || remainingNanos(now) <= 0);
  }

  void timeOut() {
    // The node may be slow and not dead.
    attemptNanos *= 2;
    latest.fail(Failures.unavailable("no response in time"));
  }

  private long remainingNanos(long now) {
    return scheduler.timeout.toNanos() + extraNanos - (now - started);
  }

  private void retryOrGiveUp(Endpoint endpoint, Failure failure, boolean sent) {
    Endpoints endpoints = scheduler.endpoints;
    switch (failure.getReason()) {
      case REASON_NOT_LEADER,
          REASON_NO_LEADER,
          REASON_UNAVAILABLE,
          REASON_BEHIND,
          REASON_UNKNOWN,
          REASON_DAMAGED ->
          endpoints.failOver(endpoint);
      case REASON_UNAUTHENTICATED -> {
        endpoints.failOver(endpoint);
        endpoints.reloadSoon();
      }
      case REASON_OVERLOADED -> {
        // Any node serves a read. A command would meet the same leader.
        if (!sent) {
          endpoints.failOver(endpoint);
        }
      }
      default -> {}
    }
    if (failure.getRetry() == Retry.RETRY_NO && !mayDifferElsewhere(failure)) {
      giveUp(failure, "");
      return;
    }

    long jittered = pauseMillis / 2 + ThreadLocalRandom.current().nextLong(pauseMillis / 2 + 1);
    long pause = TimeUnit.MILLISECONDS.toNanos(Math.max(jittered, failure.getRetryAfterMillis()));
    pauseMillis = Math.min(2 * pauseMillis, PAUSE_MILLIS_MAX);
    if (pause >= remainingNanos(System.nanoTime())) {
      long millis = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - started);
      giveUp(
          failure, "gave up after " + millis + " ms; last error from " + endpoint.address + ": ");
    } else {
      scheduler.schedule(this::attempt, pause);
    }
  }

  /**
   * Another node may have an intact copy, or accept the credentials during a rolling change. The
   * call fails at the first refusal after every endpoint has refused, which also gives reloaded
   * credentials a try.
   */
  private boolean mayDifferElsewhere(Failure failure) {
    return (failure.getReason() == Reason.REASON_DAMAGED
            || failure.getReason() == Reason.REASON_UNAUTHENTICATED)
        && ++refusals <= scheduler.endpoints.size();
  }

  private void giveUp(Failure failure, String context) {
    CairnException error = error(failure, context);
    finish(() -> result.completeExceptionally(error));
  }

  CairnException error(Failure failure, String context) {
    String reason =
        Failures.isLocal(failure) ? "" : failure.getReason().name().replace("REASON_", "") + ": ";
    String cause = context + reason + failure.getMessage();
    return mayBeApplied
        ? new UnknownOutcomeException(
            description.get() + " has an unknown outcome: " + cause, failure)
        : new CairnException(description.get() + " failed: " + cause, failure);
  }

  private void finish(Runnable completion) {
    if (!finished) {
      finished = true;
      scheduler.finish(this, completion);
    }
  }

  private final class Try implements Attempt<T> {
    private final long began = System.nanoTime();
    private final Endpoint endpoint = scheduler.endpoints.current(began);
    private Runnable release = () -> {};
    private long allowedNanos;
    private boolean sent;
    private boolean ended;

    @Override
    public Endpoint endpoint() {
      return endpoint;
    }

    @Override
    public boolean hasEnded() {
      return ended;
    }

    @Override
    public void markSent() {
      sent = true;
    }

    @Override
    public void allow(Duration extra) {
      if (!ended && extra.toNanos() > allowedNanos) {
        allowedNanos = extra.toNanos();
        extraNanos = Math.max(extraNanos, allowedNanos);
      }
    }

    @Override
    public void onFailure(Runnable release) {
      this.release = release;
    }

    @Override
    public void succeed(T value) {
      if (end()) {
        finish(() -> result.complete(value));
      }
    }

    @Override
    public void fail(Failure failure) {
      if (end()) {
        mayBeApplied |= sent && failure.getApplied() != Applied.APPLIED_NO;
        release.run();
        retryOrGiveUp(endpoint, failure, sent);
      }
    }

    @Override
    public void refuse(Failure failure) {
      if (end()) {
        mayBeApplied = false;
        giveUp(failure, "");
      }
    }

    private boolean end() {
      boolean wasRunning = !ended;
      ended = true;
      return wasRunning;
    }
  }
}
