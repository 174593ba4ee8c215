package cairn.client;

import cairn.api.v1.LoadRequest;
import cairn.api.v1.PipelineRequest.Request;
import cairn.api.v1.ReadRequest;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.RecoverRequest;
import cairn.api.v1.RecoverResponse;
import cairn.api.v1.ReplayRequest;
import cairn.api.v1.ReplayResponse;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.shaded.com.google.protobuf.InvalidProtocolBufferException;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * A small read as a request on a pipeline, because an RPC costs more than a short journal does. The
 * node returns the whole result or declines.
 */
final class InlineRead<T> {
  private interface Decoder<T> {
    T decode(List<ByteString> messages) throws InvalidProtocolBufferException;
  }

  private final Decoder<T> decoder;
  private final Request.Builder request;

  private InlineRead(Request.Builder request, Decoder<T> decoder) {
    this.request = request;
    this.decoder = decoder;
  }

  /** A forward read with all its bounds set, as one response. */
  static InlineRead<Optional<ReadResponse>> of(ReadRequest read) {
    ReplayRequest.Builder replay =
        ReplayRequest.newBuilder()
            .setPersistenceId(read.getPersistenceId())
            .setFrom(read.getSequenceNumberMin())
            .setTo(read.getSequenceNumberMax())
            .setMax(read.getLimit());
    return new InlineRead<>(Request.newBuilder().setReplay(replay), InlineRead::events);
  }

  /** A recovery without a writer and without events only loads a snapshot. */
  static InlineRead<Optional<Snapshot>> of(LoadRequest load) {
    RecoverRequest.Builder recover =
        RecoverRequest.newBuilder()
            .setPersistenceId(load.getPersistenceId())
            .setCriteria(load.getCriteria())
            .setTo(Long.MAX_VALUE);
    return new InlineRead<>(Request.newBuilder().setRecover(recover), InlineRead::snapshot);
  }

  /**
   * Passes the result to {@code then}, or runs {@code declined}. Use it only for a first attempt,
   * because that may fail due to the requests ahead of it.
   */
  void send(Attempt<?> attempt, Consumer<T> then, Runnable declined) {
    Pipeline pipeline = attempt.endpoint().inlineReads();
    pipeline.submit(
        attempt,
        request,
        response -> finish(attempt, response.getShort().getMessagesList(), then, declined));
  }

  private void finish(
      Attempt<?> attempt, List<ByteString> messages, Consumer<T> then, Runnable declined) {
    try {
      if (messages.isEmpty()) {
        declined.run();
      } else {
        then.accept(decoder.decode(messages));
      }
    } catch (InvalidProtocolBufferException malformed) {
      attempt.fail(Failures.unavailable("the response is malformed"));
    }
  }

  private static Optional<ReadResponse> events(List<ByteString> messages)
      throws InvalidProtocolBufferException {
    ReadResponse.Builder all = ReadResponse.newBuilder();
    for (ByteString message : messages) {
      ReplayResponse page = ReplayResponse.parseFrom(message);
      all.addAllEvents(page.getEventsList()).mergeState(page.getState());
    }
    return Optional.of(all.build());
  }

  private static Optional<Snapshot> snapshot(List<ByteString> messages)
      throws InvalidProtocolBufferException {
    RecoverResponse first = RecoverResponse.parseFrom(messages.getFirst());
    ByteString data = ByteString.EMPTY;
    for (ByteString message : messages.subList(1, messages.size())) {
      data = data.concat(RecoverResponse.parseFrom(message).getSnapshotData());
    }
    return first.hasSnapshot()
        ? Optional.of(new Snapshot(first.getSnapshot(), data))
        : Optional.empty();
  }
}
