package cairn.client;

import cairn.api.v1.Reason;
import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Status;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/**
 * A server stream in which each {@link #next} is an operation. A retry opens a new stream at the
 * same point.
 */
final class ResumingCursor<Q, R> implements Cursor<R> {
  private final Scheduler scheduler;
  private final String description;
  private final Resumption<Q, R> progress;
  private final Duration silenceMax;

  private Stream stream;
  private Attempt<Optional<R>> waiting;
  private boolean finished;

  /** The latest operation, and the copy of it that the caller has. The lock guards both. */
  private CompletableFuture<Optional<R>> pulled;

  private CompletableFuture<Optional<R>> offered;

  /**
   * {@code silenceMax} is how long an open stream may wait for a response, in addition to the usual
   * timeout.
   */
  ResumingCursor(
      Scheduler scheduler, String description, Resumption<Q, R> progress, Duration silenceMax) {
    this.scheduler = scheduler;
    this.description = description;
    this.progress = progress;
    this.silenceMax = silenceMax;
  }

  @Override
  public synchronized CompletionStage<Optional<R>> next() {
    if (!isAbandoned()) {
      pulled = scheduler.run(() -> description, this::pull);
    }
    CompletableFuture<Optional<R>> copy = new CompletableFuture<>();
    offered = copy;
    pulled.whenComplete((response, error) -> {
      if (error == null) {
        copy.complete(response);
      } else {
        copy.completeExceptionally(error);
      }
    });
    return copy;
  }

  /** Whether the caller ended the last stage itself, as by a timeout, and lacks its response. */
  private boolean isAbandoned() {
    return offered != null
        && offered.isDone()
        && !pulled.isCompletedExceptionally()
        && (offered.isCompletedExceptionally() || offered.join() != pulled.getNow(null));
  }

  @Override
  public void close() {
    scheduler.execute(this::finish);
  }

  private void pull(Attempt<Optional<R>> attempt) {
    if (finished) {
      attempt.succeed(Optional.empty());
      return;
    }
    if (waiting != null && !waiting.hasEnded()) {
      attempt.fail(
          Failures.permanent(
              Reason.REASON_INVALID, "the previous call of next() has not completed"));
      return;
    }
    boolean isFirst = waiting == null;
    waiting = attempt;
    Optional<InlineRead<Optional<R>>> inline = isFirst ? progress.inline() : Optional.empty();
    inline.ifPresentOrElse(
        read ->
            read.send(
                attempt,
                whole -> {
                  finished = true;
                  attempt.succeed(whole);
                },
                () -> pullFromStream(attempt)),
        () -> pullFromStream(attempt));
  }

  private void pullFromStream(Attempt<Optional<R>> attempt) {
    attempt.onFailure(this::cancel);
    if (stream == null) {
      stream = new Stream(attempt.endpoint());
    } else if (stream.accepted) {
      attempt.allow(silenceMax);
    }
    stream.call.request(1);
  }

  private void cancel() {
    if (stream != null) {
      stream.call.cancel("the stream is no longer needed", null);
      stream = null;
    }
  }

  private void finish() {
    finished = true;
    cancel();
    if (waiting != null) {
      waiting.succeed(Optional.empty());
    }
  }

  private final class Stream extends ClientCall.Listener<R> {
    final ClientCall<Q, R> call;
    boolean accepted;

    Stream(Endpoint endpoint) {
      call = endpoint.send(progress.method(), progress.request(), this);
    }

    @Override
    public void onHeaders(Metadata headers) {
      accepted = true;
      if (stream == this) {
        waiting.allow(silenceMax);
      }
    }

    @Override
    public void onMessage(R response) {
      if (stream != this) {
        return;
      }
      switch (progress.advance(response)) {
        case Resumption.Fail<R>(var failure) -> waiting.fail(failure);
        case Resumption.Deliver<R>(var delivered) -> {
          // The node ends a complete stream itself. Cancelling it would reset the HTTP/2 stream.
          finished = progress.isComplete(false);
          waiting.succeed(Optional.of(delivered));
          if (finished) {
            stream = null;
            call.request(Integer.MAX_VALUE);
          }
        }
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      if (stream != this) {
        return;
      }
      stream = null;
      if (progress.isComplete(status.isOk())) {
        finish();
      } else {
        // If no call is waiting, the next one opens a new stream, which meets a lasting error
        // again.
        waiting.fail(Failures.of(status, trailers));
      }
    }
  }
}
