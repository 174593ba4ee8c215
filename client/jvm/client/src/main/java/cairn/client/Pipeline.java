package cairn.client;

import cairn.api.v1.Failure;
import cairn.api.v1.JournalGrpc;
import cairn.api.v1.PipelineRequest;
import cairn.api.v1.PipelineRequest.Request;
import cairn.api.v1.PipelineResponse;
import cairn.api.v1.PipelineResponse.Response;
import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.function.Consumer;

/**
 * One {@code Journal.Pipeline} stream, which batches the requests of all callers.
 *
 * <p>Nothing is sent until the node has accepted the stream, so a request that fails earlier was
 * not applied.
 */
final class Pipeline extends ClientCall.Listener<PipelineResponse> {
  private static final int IN_FLIGHT_MAX = 8192;
  private static final int BATCH_REQUESTS_MAX = 1024;

  /** A larger request is sent alone. */
  private static final int BATCH_BYTES_MAX = 256 << 10;

  private record Pending(Attempt<?> attempt, Request request, Consumer<Response> then) {}

  private final Map<Long, Pending> queued = new LinkedHashMap<>();
  private final Map<Long, Pending> inFlight = new HashMap<>();
  private final ClientCall<PipelineRequest, PipelineResponse> call;
  private final Executor loop;
  private long nextId;
  private boolean accepted;
  private boolean flushScheduled;
  private boolean retired;
  private boolean closed;

  Pipeline(Endpoint endpoint, Executor loop) {
    this.loop = loop;
    call = endpoint.start(JournalGrpc.getPipelineMethod(), this);
    call.request(Integer.MAX_VALUE);
  }

  boolean isClosed() {
    return closed;
  }

  /** Sends a request. A response other than a failure goes to {@code then}. */
  void submit(Attempt<?> attempt, Request.Builder request, Consumer<Response> then) {
    Long id = nextId++;
    queued.put(id, new Pending(attempt, request.setRequestId(id).build(), then));
    // A sent request stays in `inFlight`, because the node still counts it.
    attempt.onFailure(() -> {
      queued.remove(id);
      scheduleFlush();
    });
    scheduleFlush();
  }

  private void scheduleFlush() {
    if (!flushScheduled) {
      // Behind the tasks that are already waiting, so that their requests join the batch.
      flushScheduled = true;
      loop.execute(() -> {
        flushScheduled = false;
        flush();
      });
    }
  }

  /** Ends the stream once no attempt waits for it. */
  void retire() {
    retired = true;
    scheduleFlush();
  }

  private void flush() {
    while (accepted
        && !closed
        && !queued.isEmpty()
        && inFlight.size() < IN_FLIGHT_MAX
        && call.isReady()) {
      call.sendMessage(nextBatch());
    }
    if (retired
        && !closed
        && queued.isEmpty()
        && inFlight.values().stream().allMatch(pending -> pending.attempt.hasEnded())) {
      closed = true;
      call.cancel("the connection was replaced", null);
    }
  }

  private PipelineRequest nextBatch() {
    PipelineRequest.Builder batch = PipelineRequest.newBuilder();
    int room = Math.min(BATCH_REQUESTS_MAX, IN_FLIGHT_MAX - inFlight.size());
    int bytes = 0;
    Iterator<Pending> waiting = queued.values().iterator();
    while (waiting.hasNext() && batch.getRequestsCount() < room) {
      Pending pending = waiting.next();
      bytes += pending.request.getSerializedSize();
      if (bytes > BATCH_BYTES_MAX && batch.getRequestsCount() > 0) {
        break;
      }
      waiting.remove();
      inFlight.put(pending.request.getRequestId(), pending);
      if (!pending.request.hasHighest() && !isInlineRead(pending.request)) {
        pending.attempt.markSent();
      }
      batch.addRequests(pending.request);
    }
    return batch.build();
  }

  /** This client's recoveries never claim. */
  private static boolean isInlineRead(Request request) {
    return request.hasReplay() || request.hasRecover();
  }

  @Override
  public void onHeaders(Metadata headers) {
    accepted = true;
    flush();
  }

  @Override
  public void onReady() {
    flush();
  }

  @Override
  public void onMessage(PipelineResponse message) {
    for (Response response : message.getResponsesList()) {
      Pending pending = inFlight.get(response.getRequestId());
      if (pending != null && !pending.attempt.hasEnded()) {
        answer(pending, response);
      }
      // Only now, so that an exception above ends this attempt too when it closes the stream.
      inFlight.remove(response.getRequestId());
    }
    flush();
  }

  private static void answer(Pending pending, Response response) {
    if (response.hasFailure()) {
      pending.attempt.fail(response.getFailure());
    } else if (isInlineRead(pending.request)
        ? response.hasShort()
        : response.getKindCase().name().equals(pending.request.getKindCase().name())) {
      pending.then.accept(response);
    } else {
      pending.attempt.fail(Failures.unavailable("the response does not match the request"));
    }
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    closed = true;
    // The status describes the stream. Unanswered requests may have been applied, whatever it says.
    Failure cause = Failures.of(status, trailers);
    Failure failure =
        switch (cause.getReason()) {
          case REASON_UNAUTHENTICATED, REASON_DENIED, REASON_UNSPECIFIED ->
              Failures.permanent(cause.getReason(), cause.getMessage());
          default -> Failures.unavailable(cause.getMessage());
        };
    List<Pending> unanswered = new ArrayList<>(inFlight.values());
    unanswered.addAll(queued.values());
    inFlight.clear();
    unanswered.forEach(pending -> pending.attempt.fail(failure));
  }
}
