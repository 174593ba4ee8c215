package cairn.client;

import cairn.api.v1.Applied;
import cairn.api.v1.Failure;
import cairn.api.v1.Reason;
import cairn.api.v1.Retry;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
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

  private final ScheduledExecutorService loop;
  private final Endpoints endpoints;
  private final Supplier<String> description;
  private final Consumer<Attempt<T>> body;
  private final long timeoutNanos;
  private final long started = System.nanoTime();

  private Try latest;
  private long attemptNanos;
  private long extraNanos;
  private long pauseMillis = PAUSE_MILLIS_MIN;
  private int refusals;
  private boolean mayBeApplied;

  Operation(
      ScheduledExecutorService loop,
      Endpoints endpoints,
      Duration timeout,
      Supplier<String> description,
      Consumer<Attempt<T>> body) {
    this.loop = loop;
    this.endpoints = endpoints;
    this.description = description;
    this.body = body;
    this.timeoutNanos = timeout.toNanos();
    // Leaves time for another endpoint if this one is silent.
    this.attemptNanos = timeoutNanos / 5;
  }

  void attempt() {
    if (!result.isDone()) {
      latest = new Try();
      latest.startTimer();
      body.accept(latest);
    }
  }

  /** Ends the operation without a further attempt. */
  void abort(String reason) {
    Failure failure = Failures.permanent(Reason.REASON_UNAVAILABLE, reason);
    if (latest != null) {
      latest.fail(failure);
    }
    giveUp(failure, "");
  }

  private long remainingNanos() {
    return timeoutNanos + extraNanos - (System.nanoTime() - started);
  }

  private void retryOrGiveUp(Endpoint endpoint, Failure failure, boolean sent) {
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
    if (pause >= remainingNanos()) {
      long millis = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - started);
      giveUp(
          failure, "gave up after " + millis + " ms; last error from " + endpoint.address + ": ");
    } else {
      loop.schedule(this::attempt, pause, TimeUnit.NANOSECONDS);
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
        && ++refusals <= endpoints.size();
  }

  private void giveUp(Failure failure, String context) {
    String cause =
        context + failure.getReason().name().replace("REASON_", "") + ": " + failure.getMessage();
    result.completeExceptionally(
        mayBeApplied
            ? new UnknownOutcomeException(
                description.get() + " has an unknown outcome: " + cause, failure)
            : new CairnException(description.get() + " failed: " + cause, failure));
  }

  private final class Try implements Attempt<T> {
    private final Endpoint endpoint = endpoints.current();
    private final long began = System.nanoTime();
    private Runnable release = () -> {};
    private Future<?> timer;
    private long allowedNanos;
    private boolean sent;
    private boolean ended;

    void startTimer() {
      long own = attemptNanos + allowedNanos - (System.nanoTime() - began);
      timer = loop.schedule(this::timeOut, Math.min(own, remainingNanos()), TimeUnit.NANOSECONDS);
    }

    private void timeOut() {
      // The node may be slow and not dead.
      attemptNanos *= 2;
      fail(Failures.unavailable("no response in time"));
    }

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
        timer.cancel(false);
        startTimer();
      }
    }

    @Override
    public void onFailure(Runnable release) {
      this.release = release;
    }

    @Override
    public void succeed(T value) {
      if (end()) {
        result.complete(value);
      }
    }

    @Override
    public void fail(Failure failure) {
      if (end()) {
        release.run();
        mayBeApplied |= sent && failure.getApplied() != Applied.APPLIED_NO;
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
      timer.cancel(false);
      return wasRunning;
    }
  }
}
