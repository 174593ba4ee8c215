package cairn.client;

import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.ConsumeResponse;
import cairn.api.v1.ConsumersGrpc;
import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Status;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/**
 * A member of a consumer group, which joins again after a failure.
 *
 * <p>It reads ahead, as far as the group's window allows. Otherwise it would learn too late that it
 * was removed, and hand out batches that other members have already processed.
 */
final class Membership implements Cursor<ConsumedBatch> {
  private final Scheduler scheduler;
  private final ConsumeRequest.Join join;
  private final Duration silenceMax;

  private Stream stream;

  /** Gets a batch, or none for a heartbeat and at the end. */
  private Attempt<Optional<ConsumedBatch>> waiting;

  /** What the last heartbeat said. It outlasts a stream, so that a pause is logged once. */
  private String paused = "";

  private volatile boolean isClosed;

  Membership(Scheduler scheduler, ConsumeRequest.Join join, Duration silenceMax) {
    this.scheduler = scheduler;
    this.join = join;
    this.silenceMax = silenceMax;
  }

  @Override
  public CompletionStage<Optional<ConsumedBatch>> next() {
    CompletableFuture<Optional<ConsumedBatch>> result = new CompletableFuture<>();
    next(result);
    return result;
  }

  private void next(CompletableFuture<Optional<ConsumedBatch>> result) {
    scheduler
        .run(() -> "Cairn consumer of [" + join.getGroup() + "]", this::pull)
        .whenComplete((batch, error) -> {
          if (error != null) {
            result.completeExceptionally(error);
          } else if (batch.isPresent() || isClosed) {
            result.complete(batch);
          } else {
            next(result);
          }
        });
  }

  /** Leaves the group. The answers so far still count. */
  @Override
  public void close() {
    isClosed = true;
    scheduler.execute(() -> {
      if (stream != null) {
        stream.call.halfClose();
        stream = null;
      }
      if (waiting != null) {
        waiting.succeed(Optional.empty());
      }
    });
  }

  private void pull(Attempt<Optional<ConsumedBatch>> attempt) {
    if (isClosed) {
      attempt.succeed(Optional.empty());
      return;
    }
    waiting = attempt;
    attempt.onFailure(this::cancel);
    if (stream == null) {
      stream = new Stream(attempt.endpoint());
    } else if (!stream.batches.isEmpty()) {
      attempt.succeed(Optional.of(stream.batches.remove()));
    } else {
      attempt.allow(silenceMax);
    }
  }

  private void cancel() {
    if (stream != null) {
      stream.call.cancel("the attempt has ended", null);
      stream = null;
    }
  }

  private void noteHeartbeat(ConsumeResponse heartbeat) {
    String reason = heartbeat.getPaused();
    if (!reason.isEmpty() && !reason.equals(paused)) {
      System.getLogger(CairnClient.class.getName())
          .log(Level.WARNING, "Cairn consumer of [" + join.getGroup() + "]: " + reason);
    }
    paused = reason;
  }

  private final class Stream extends ClientCall.Listener<ConsumeResponse> {
    final ClientCall<ConsumeRequest, ConsumeResponse> call;
    final Queue<ConsumedBatch> batches = new ArrayDeque<>();

    Stream(Endpoint endpoint) {
      call = endpoint.start(ConsumersGrpc.getConsumeMethod(), this);
      call.sendMessage(ConsumeRequest.newBuilder().setJoin(join).build());
      call.request(Integer.MAX_VALUE);
    }

    private void answer(ConsumeRequest request) {
      scheduler.execute(() -> {
        if (stream == this) {
          call.sendMessage(request);
        }
      });
    }

    @Override
    public void onMessage(ConsumeResponse response) {
      if (stream != this) {
        return;
      }
      if (response.getBatchId() == 0) {
        noteHeartbeat(response);
      } else {
        batches.add(new ConsumedBatch(response, this::answer));
      }
      if (!waiting.hasEnded()) {
        waiting.succeed(Optional.ofNullable(batches.poll()));
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      if (stream == this) {
        stream = null;
        // If no call is waiting, the next one joins again, and meets a lasting error then.
        waiting.fail(Failures.of(status, trailers));
      }
    }
  }
}
