package cairn.client;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/** The connection to one address. */
final class Endpoint {
  private static final long RECONNECT_INTERVAL_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  final String address;
  private final ManagedChannel channel;
  private final Executor loop;
  private final Supplier<Metadata> headers;
  private Pipeline pipeline;
  private long lastReconnect = System.nanoTime();

  Endpoint(String address, Executor loop, Supplier<Metadata> headers) {
    this.address = address;
    this.loop = loop;
    this.headers = headers;
    this.channel =
        Grpc.newChannelBuilder("dns:///" + address, InsecureChannelCredentials.create())
            .executor(loop)
            .maxInboundMessageSize(Limits.MESSAGE_BYTES_MAX)
            // gRPC's own retries would hide attempts that may have been applied.
            .disableRetry()
            .keepAliveTime(10, TimeUnit.SECONDS)
            .keepAliveTimeout(10, TimeUnit.SECONDS)
            .build();
  }

  <Q, R> ClientCall<Q, R> start(MethodDescriptor<Q, R> method, ClientCall.Listener<R> listener) {
    // After a long outage, gRPC would wait up to two minutes before it connects again.
    long now = System.nanoTime();
    if (now - lastReconnect > RECONNECT_INTERVAL_NANOS
        && channel.getState(false) == ConnectivityState.TRANSIENT_FAILURE) {
      lastReconnect = now;
      channel.resetConnectBackoff();
    }
    ClientCall<Q, R> call = channel.newCall(method, CallOptions.DEFAULT);
    call.start(listener, headers.get());
    return call;
  }

  /** Starts a call that has one request. */
  <Q, R> ClientCall<Q, R> send(
      MethodDescriptor<Q, R> method, Q request, ClientCall.Listener<R> listener) {
    ClientCall<Q, R> call = start(method, listener);
    call.sendMessage(request);
    call.halfClose();
    return call;
  }

  Pipeline pipeline() {
    if (pipeline == null || pipeline.isClosed()) {
      pipeline = new Pipeline(this, loop);
    }
    return pipeline;
  }

  void close() {
    channel.shutdownNow();
  }
}
