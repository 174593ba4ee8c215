package cairn.client;

import cairn.api.v1.ClusterGrpc;
import cairn.api.v1.ConsumersGrpc;
import cairn.api.v1.DeleteGroupRequest;
import cairn.api.v1.Failure;
import cairn.api.v1.GroupChanged;
import cairn.api.v1.JournalGrpc;
import cairn.api.v1.Node;
import cairn.api.v1.PipelineRequest;
import cairn.api.v1.PipelineResponse;
import cairn.api.v1.PipelineResponse.Response;
import cairn.api.v1.ReadRequest;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.Shard;
import cairn.api.v1.ShortAnswer;
import cairn.api.v1.SkipEventRequest;
import cairn.api.v1.StatusRequest;
import cairn.api.v1.StatusResponse;
import cairn.api.v1.StreamsGrpc;
import cairn.api.v1.WriteRequest;
import cairn.shaded.com.google.protobuf.Any;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Server;
import cairn.shaded.io.grpc.ServerCall;
import cairn.shaded.io.grpc.ServerCallHandler;
import cairn.shaded.io.grpc.ServerServiceDefinition;
import cairn.shaded.io.grpc.Status;
import cairn.shaded.io.grpc.netty.NettyServerBuilder;
import cairn.shaded.io.grpc.protobuf.StatusProto;
import cairn.shaded.io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntFunction;

/** A node that follows a script, for faults that a real cluster shows only by chance. */
final class ScriptedNode implements AutoCloseable {
  final List<WriteRequest> writes = new CopyOnWriteArrayList<>();
  final List<ReadRequest> reads = new CopyOnWriteArrayList<>();

  /** The response to the nth write, from 0. Without one, the stream breaks. */
  volatile IntFunction<Optional<Response.Builder>> onWrite;

  /** The failure of the nth change of a group. Without one, the call breaks. */
  volatile IntFunction<Optional<Failure>> onGroupChange;

  /** The only message of the nth read, after which the stream breaks. */
  volatile IntFunction<ReadResponse> onRead;

  /** The response to every inline read. By default it declines. If null, the stream breaks. */
  volatile ShortAnswer inline = ShortAnswer.getDefaultInstance();

  volatile boolean hasJoined = true;

  /** The address of the leader in its status, whose node id is its own port. */
  volatile String leader = "";

  private final Server server;

  ScriptedNode() throws IOException {
    this("127.0.0.1");
  }

  ScriptedNode(String address) throws IOException {
    server =
        NettyServerBuilder.forAddress(new InetSocketAddress(address, 0))
            .addService(new Cluster())
            .addService(new Streams())
            .addService(new Consumers())
            .addService(
                ServerServiceDefinition.builder(JournalGrpc.SERVICE_NAME)
                    .addMethod(JournalGrpc.getPipelineMethod(), new Journal())
                    .build())
            .build()
            .start();
  }

  String endpoint() {
    return "127.0.0.1:" + port();
  }

  int port() {
    return server.getPort();
  }

  @Override
  public void close() {
    server.shutdownNow();
  }

  private Optional<Response.Builder> respond(PipelineRequest.Request request) {
    if (!request.hasWrite()) {
      return Optional.ofNullable(inline).map(Response.newBuilder()::setShort);
    }
    writes.add(request.getWrite());
    return onWrite.apply(writes.size() - 1);
  }

  private final class Cluster extends ClusterGrpc.ClusterImplBase {
    @Override
    public void status(StatusRequest request, StreamObserver<StatusResponse> responses) {
      responses.onNext(
          StatusResponse.newBuilder()
              .setClusterId("scripted")
              .setNodeId(port())
              .addShardStates(Shard.newBuilder().setLeader(1))
              .addAllNodes(
                  hasJoined
                      ? List.of(Node.newBuilder().setNodeId(1).setClientAddress(leader).build())
                      : List.of())
              .build());
      responses.onCompleted();
    }
  }

  private final class Streams extends StreamsGrpc.StreamsImplBase {
    @Override
    public void read(ReadRequest request, StreamObserver<ReadResponse> responses) {
      reads.add(request);
      responses.onNext(onRead.apply(reads.size() - 1));
      responses.onError(Status.UNAVAILABLE.asException());
    }
  }

  private final class Consumers extends ConsumersGrpc.ConsumersImplBase {
    private final AtomicInteger changes = new AtomicInteger();

    @Override
    public void skip(SkipEventRequest request, StreamObserver<GroupChanged> responses) {
      fail(responses);
    }

    @Override
    public void delete(DeleteGroupRequest request, StreamObserver<GroupChanged> responses) {
      fail(responses);
    }

    private void fail(StreamObserver<GroupChanged> responses) {
      var status =
          cairn.shaded.com.google.rpc.Status.newBuilder().setCode(Status.Code.UNAVAILABLE.value());
      onGroupChange.apply(changes.getAndIncrement()).map(Any::pack).ifPresent(status::addDetails);
      responses.onError(StatusProto.toStatusException(status.build()));
    }
  }

  private final class Journal implements ServerCallHandler<PipelineRequest, PipelineResponse> {
    @Override
    public ServerCall.Listener<PipelineRequest> startCall(
        ServerCall<PipelineRequest, PipelineResponse> call, Metadata headers) {
      call.sendHeaders(new Metadata());
      call.request(Integer.MAX_VALUE);
      return new ServerCall.Listener<>() {
        @Override
        public void onMessage(PipelineRequest message) {
          PipelineRequest.Request request = message.getRequests(0);
          respond(request)
              .ifPresentOrElse(
                  response ->
                      call.sendMessage(
                          PipelineResponse.newBuilder()
                              .addResponses(response.setRequestId(request.getRequestId()))
                              .build()),
                  () -> call.close(Status.OK, new Metadata()));
        }
      };
    }
  }
}
