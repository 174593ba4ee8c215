package cairn.client;

import cairn.api.v1.Failure;
import cairn.api.v1.FollowRequest;
import cairn.api.v1.FollowResponse;
import cairn.api.v1.FollowShardRequest;
import cairn.api.v1.FollowShardResponse;
import cairn.api.v1.JournalGrpc;
import cairn.api.v1.ReadRequest;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.Reason;
import cairn.api.v1.ReplayEnd;
import cairn.api.v1.Retry;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.StreamsGrpc;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.api.v1.SubscribedEvent;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.shaded.io.grpc.MethodDescriptor;
import java.util.List;
import java.util.Optional;

/** How each kind of stream resumes. */
final class Resumptions {
  /** Opens a new stream on the same node. */
  private static final Failure READ_AGAIN =
      Failures.permanent(Reason.REASON_GONE, "an atomic write changed while it was read")
          .toBuilder()
          .setRetry(Retry.RETRY_YES)
          .build();

  private Resumptions() {}

  /** A forward read, which stays within the journal state of its first response. */
  static final class Read implements Resumption<ReadRequest, ReadResponse> {
    private final String persistenceId;
    private long from;
    private long to;
    private long remaining;
    private ReplayEnd state;

    Read(String persistenceId, long from, long to, long limit) {
      this.persistenceId = persistenceId;
      this.from = Math.max(from, 1);
      this.to = Math.max(to, 0);
      this.remaining = limit;
    }

    @Override
    public MethodDescriptor<ReadRequest, ReadResponse> method() {
      return StreamsGrpc.getReadMethod();
    }

    @Override
    public ReadRequest request() {
      return ReadRequest.newBuilder()
          .setPersistenceId(persistenceId)
          .setSequenceNumberMin(from)
          .setSequenceNumberMax(to)
          .setLimit(remaining)
          .build();
    }

    @Override
    public Optional<InlineRead<Optional<ReadResponse>>> inline() {
      return Optional.of(InlineRead.of(request()));
    }

    @Override
    public Step<ReadResponse> advance(ReadResponse response) {
      if (response.hasState() && state == null) {
        state = response.getState();
        from = Math.max(from, state.getDeletedTo() + 1);
        to = Math.min(to, state.getHighest());
      } else if (response.hasState() && response.getState().getHighest() < to) {
        return new Fail<>(
            Failures.permanent(
                Reason.REASON_DAMAGED, "the node has a shorter history than the previous one"));
      } else if (response.hasState() && response.getState().getDeletedTo() >= from) {
        return new Fail<>(
            Failures.permanent(Reason.REASON_GONE, "events were deleted during the read"));
      }
      int count = response.getEventsCount();
      if (count > 0) {
        from = response.getEvents(count - 1).getEvent().getSequenceNumber() + 1;
        remaining -= count;
      }
      return new Deliver<>(response);
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return state != null && (endedNormally || from > to || remaining == 0);
    }
  }

  /** The events of all shards, in whole atomic writes. */
  static final class Subscribe implements Resumption<SubscribeRequest, SubscribeResponse> {
    private final PartialWrite<SubscribedEvent> partial =
        new PartialWrite<>(SubscribedEvent::getEvent, SubscribedEvent::getPersistenceId);
    private final SubscribeRequest.Builder request;

    /** The offset before the held events. */
    private ByteString delivered;

    private boolean caughtUp;

    Subscribe(SubscribeRequest request) {
      this.request = request.toBuilder();
      this.delivered = request.getOffset();
    }

    @Override
    public MethodDescriptor<SubscribeRequest, SubscribeResponse> method() {
      return StreamsGrpc.getSubscribeMethod();
    }

    @Override
    public SubscribeRequest request() {
      return request.build();
    }

    @Override
    public Step<SubscribeResponse> advance(SubscribeResponse response) {
      long continuesAt =
          response.getWriteContinues() && !response.hasWriteGoesOnAt()
              ? PartialWrite.ANY_POSITION
              : response.getWriteGoesOnAt();
      Optional<List<SubscribedEvent>> whole = partial.pass(response.getEventsList(), continuesAt);
      if (whole.isEmpty()) {
        request.setOffset(delivered);
        return new Fail<>(READ_AGAIN);
      }
      request.setOffset(response.getOffset());
      caughtUp = response.getCaughtUp();
      if (partial.first().isEmpty()) {
        delivered = response.getOffset();
      } else if (!whole.get().isEmpty()) {
        delivered = whole.get().getLast().getOffset();
      }
      return new Deliver<>(
          SubscribeResponse.newBuilder()
              .addAllEvents(whole.get())
              .setOffset(delivered)
              .setCaughtUp(caughtUp)
              .build());
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return request.getCurrent() && caughtUp;
    }
  }

  /** One journal's events, in whole atomic writes. */
  static final class Follow implements Resumption<FollowRequest, FollowResponse> {
    private final PartialWrite<StoredEvent> partial = new PartialWrite<>(event -> event, _ -> "");
    private final String persistenceId;
    private long from;

    Follow(String persistenceId, long from) {
      this.persistenceId = persistenceId;
      this.from = Math.max(from, 1);
    }

    @Override
    public MethodDescriptor<FollowRequest, FollowResponse> method() {
      return JournalGrpc.getFollowMethod();
    }

    @Override
    public FollowRequest request() {
      return FollowRequest.newBuilder().setPersistenceId(persistenceId).setFrom(from).build();
    }

    @Override
    public Step<FollowResponse> advance(FollowResponse response) {
      FollowResponse.Builder delivered = FollowResponse.newBuilder();
      if (response.getFollowedTo() >= from) {
        long undelivered = undelivered();
        Optional<List<StoredEvent>> whole =
            partial.pass(response.getEventsList(), response.getWriteGoesOnAt());
        if (whole.isEmpty()) {
          from = undelivered;
          return new Fail<>(READ_AGAIN);
        }
        from = response.getFollowedTo() + 1;
        delivered.addAllEvents(whole.get());
      }
      return new Deliver<>(delivered.setFollowedTo(undelivered() - 1).build());
    }

    private long undelivered() {
      return partial.first().map(held -> held.getEvent().getSequenceNumber()).orElse(from);
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return false;
    }
  }

  static final class Beginnings implements Resumption<FollowShardRequest, FollowShardResponse> {
    private final FollowShardRequest.Builder request;

    Beginnings(int shard) {
      request = FollowShardRequest.newBuilder().setShard(shard).setBeginnings(true);
    }

    @Override
    public MethodDescriptor<FollowShardRequest, FollowShardResponse> method() {
      return JournalGrpc.getFollowShardMethod();
    }

    @Override
    public FollowShardRequest request() {
      return request.build();
    }

    @Override
    public Step<FollowShardResponse> advance(FollowShardResponse response) {
      request.setAfter(response.getFollowedTo());
      return new Deliver<>(response);
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return false;
    }
  }
}
