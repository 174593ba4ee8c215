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
import cairn.api.v1.StreamsGrpc;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.shaded.io.grpc.MethodDescriptor;
import java.util.Optional;

/** How each kind of stream resumes. */
final class Resumptions {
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
      this.remaining = Math.max(limit, 0);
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
    public Optional<Failure> advance(ReadResponse response) {
      if (response.hasState() && state == null) {
        state = response.getState();
        from = Math.max(from, state.getDeletedTo() + 1);
        to = Math.min(to, state.getHighest());
      } else if (response.hasState() && response.getState().getDeletedTo() >= from) {
        return Optional.of(
            Failures.permanent(Reason.REASON_GONE, "events were deleted during the read"));
      }
      int count = response.getEventsCount();
      if (count > 0) {
        from = response.getEvents(count - 1).getEvent().getSequenceNumber() + 1;
        remaining -= count;
      }
      return Optional.empty();
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return state != null && (endedNormally || from > to || remaining == 0);
    }
  }

  static final class Subscribe implements Resumption<SubscribeRequest, SubscribeResponse> {
    private final SubscribeRequest.Builder request;
    private boolean caughtUp;

    Subscribe(SubscribeRequest request) {
      this.request = request.toBuilder();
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
    public Optional<Failure> advance(SubscribeResponse response) {
      request.setOffset(response.getOffset());
      caughtUp = response.getCaughtUp();
      return Optional.empty();
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return request.getCurrent() && caughtUp;
    }
  }

  static final class Follow implements Resumption<FollowRequest, FollowResponse> {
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
    public Optional<Failure> advance(FollowResponse response) {
      from = Math.max(from, response.getFollowedTo() + 1);
      return Optional.empty();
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
    public Optional<Failure> advance(FollowShardResponse response) {
      request.setAfter(response.getFollowedTo());
      return Optional.empty();
    }

    @Override
    public boolean isComplete(boolean endedNormally) {
      return false;
    }
  }
}
