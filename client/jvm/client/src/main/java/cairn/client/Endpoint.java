package cairn.client;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** The connection to one address. */
final class Endpoint {
  private static final long RECONNECT_INTERVAL_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  final String address;
  private final List<ManagedChannel> retired = new ArrayList<>();
  private final Executor loop;
  private final Supplier<Metadata> headers;
  private ManagedChannel channel;
  private Pipeline pipeline;
  private Pipeline inlineReads;
  private long lastReconnect = System.nanoTime();

  Endpoint(String address, Credentials credentials, Executor loop, Supplier<Metadata> headers) {
    this.address = address;
    this.loop = loop;
    this.headers = headers;
    this.channel = newChannel(credentials);
  }

  private ManagedChannel newChannel(Credentials credentials) {
    return credentials
        .channelTo("dns:///" + address)
        .executor(loop)
        .maxInboundMessageSize(Limits.MESSAGE_BYTES_MAX)
        // gRPC's own retries would hide attempts that may have been applied.
        .disableRetry()
        .keepAliveTime(10, TimeUnit.SECONDS)
        .keepAliveTimeout(10, TimeUnit.SECONDS)
        .build();
  }

  /** Uses new credentials for later calls. Calls in progress finish on the old connection. */
  void reconnect(Credentials credentials) {
    ManagedChannel next = newChannel(credentials);
    retired.removeIf(ManagedChannel::isTerminated);
    retired.add(channel.shutdown());
    channel = next;
    Stream.of(pipeline, inlineReads).filter(Objects::nonNull).forEach(Pipeline::retire);
    pipeline = null;
    inlineReads = null;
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
    return pipeline = reopened(pipeline);
  }

  /** A second pipeline, so that the responses to writes do not queue behind events. */
  Pipeline inlineReads() {
    return inlineReads = reopened(inlineReads);
  }

  private Pipeline reopened(Pipeline last) {
    return last == null || last.isClosed() ? new Pipeline(this, loop) : last;
  }

  void close() {
    channel.shutdownNow();
    retired.forEach(ManagedChannel::shutdownNow);
  }
}
