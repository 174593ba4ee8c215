package application;

import cairn.pekko.query.javadsl.CairnReadJournal;
import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.internal.GrpcUtil;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import org.apache.pekko.actor.typed.ActorSystem;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.apache.pekko.stream.javadsl.Sink;

/** Persists and queries, and makes a call with the application's own, old gRPC. */
final class Main {
  private static final String ID = UUID.randomUUID().toString();

  private static final class Cart extends EventSourcedBehavior<String, String, String> {
    Cart() {
      super(PersistenceId.of("cart", ID));
    }

    @Override
    public String emptyState() {
      return "";
    }

    @Override
    public CommandHandler<String, String, String> commandHandler() {
      return (_, item) -> Effect().persist(item);
    }

    @Override
    public EventHandler<String, String> eventHandler() {
      return String::concat;
    }

    @Override
    public Set<String> tagsFor(String event) {
      return Set.of(ID);
    }
  }

  void main() throws Exception {
    callWithOwnGrpc();
    ActorSystem<String> cart = ActorSystem.create(new Cart(), "application");
    try {
      List<String> items = List.of("socks", "shoes");
      items.forEach(cart::tell);
      List<Object> found =
          PersistenceQuery.get(cart)
              .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER)
              .eventsByTag(ID, Offset.noOffset())
              .map(EventEnvelope::event)
              .take(items.size())
              .runWith(Sink.seq(), cart)
              .toCompletableFuture()
              .get(90, TimeUnit.SECONDS);
      if (!found.equals(items)) {
        throw new AssertionError(found);
      }
      IO.println("Read " + found + " beside grpc-java " + GrpcUtil.getGrpcBuildVersion());
    } finally {
      cart.terminate();
    }
  }

  private static void callWithOwnGrpc() {
    if (!GrpcUtil.getGrpcBuildVersion().getImplementationVersion().startsWith("1.54.")) {
      throw new AssertionError("the plugin has changed the application's version of gRPC");
    }
    var empty = ProtoUtils.marshaller(Empty.getDefaultInstance());
    var status =
        MethodDescriptor.newBuilder(empty, empty)
            .setType(MethodDescriptor.MethodType.UNARY)
            .setFullMethodName("cairn.v1.Cluster/Status")
            .build();
    String endpoint = System.getenv("CAIRN_ENDPOINTS").split(",")[0];
    ManagedChannel channel = ManagedChannelBuilder.forTarget(endpoint).usePlaintext().build();
    ClientCalls.blockingUnaryCall(channel, status, CallOptions.DEFAULT, Empty.getDefaultInstance());
    channel.shutdownNow();
  }
}
