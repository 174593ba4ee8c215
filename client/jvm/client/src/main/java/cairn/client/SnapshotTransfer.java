package cairn.client;

import cairn.api.v1.LoadRequest;
import cairn.api.v1.LoadResponse;
import cairn.api.v1.SaveResponse;
import cairn.api.v1.SaveSnapshotRequest;
import cairn.api.v1.SnapshotHeader;
import cairn.api.v1.SnapshotInfo;
import cairn.api.v1.SnapshotsGrpc;
import cairn.api.v1.StreamsGrpc;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Status;
import java.time.Duration;
import java.util.Optional;

/** Sends and receives snapshots in chunks. A retry starts from the first byte. */
final class SnapshotTransfer {
  private static final int CHUNK_BYTES = 512 << 10;

  /** The slowest transfer that does not time out. */
  private static final long BYTES_PER_SECOND_MIN = 2 << 20;

  private SnapshotTransfer() {}

  private static Duration timeFor(long bytes) {
    return Duration.ofMillis(bytes * 1000 / BYTES_PER_SECOND_MIN);
  }

  static final class Upload extends ShortCall<SaveResponse> {
    private final Attempt<SaveResponse> attempt;
    private final ClientCall<SaveSnapshotRequest, SaveResponse> call;
    private SaveSnapshotRequest.Builder next;
    private ByteString rest;

    Upload(Attempt<SaveResponse> attempt, SnapshotHeader header, ByteString data) {
      super(attempt, responses -> attempt.succeed(responses.getFirst()));
      this.attempt = attempt;
      next = SaveSnapshotRequest.newBuilder().setHeader(header);
      rest = data;
      call = attempt.endpoint().start(StreamsGrpc.getSaveSnapshotMethod(), this);
      attempt.onFailure(() -> call.cancel("the attempt has ended", null));
      attempt.allow(timeFor(data.size()));
      call.request(1);
    }

    @Override
    public void onReady() {
      while (next != null && !attempt.hasEnded() && call.isReady()) {
        int length = Math.min(rest.size(), CHUNK_BYTES);
        boolean last = length == rest.size();
        call.sendMessage(next.setData(rest.substring(0, length)).setLast(last).build());
        rest = rest.substring(length);
        next = last ? null : SaveSnapshotRequest.newBuilder();
        if (last) {
          attempt.markSent();
          call.halfClose();
        }
      }
    }
  }

  static final class Download extends ClientCall.Listener<LoadResponse> {
    private final Attempt<Optional<Snapshot>> attempt;
    private SnapshotInfo info;
    private ByteString data = ByteString.EMPTY;

    Download(Attempt<Optional<Snapshot>> attempt, LoadRequest request) {
      this.attempt = attempt;
      ClientCall<LoadRequest, LoadResponse> call =
          attempt.endpoint().send(SnapshotsGrpc.getLoadMethod(), request, this);
      attempt.onFailure(() -> call.cancel("the attempt has ended", null));
      call.request(Integer.MAX_VALUE);
    }

    @Override
    public void onMessage(LoadResponse response) {
      if (response.hasSnapshot()) {
        info = response.getSnapshot();
        attempt.allow(timeFor(info.getBytesTotal()));
      }
      data = data.concat(response.getData());
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      if (status.isOk() && info == null) {
        attempt.succeed(Optional.empty());
      } else if (status.isOk() && data.size() == info.getBytesTotal()) {
        attempt.succeed(Optional.of(new Snapshot(info, data)));
      } else {
        attempt.fail(Failures.of(status, trailers));
      }
    }
  }
}
