package cairn.client;

import cairn.shaded.io.grpc.CallOptions;
import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Grpc;
import cairn.shaded.io.grpc.ManagedChannel;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.MethodDescriptor;
import cairn.shaded.io.grpc.netty.NettyChannelBuilder;
import cairn.shaded.io.netty.channel.EventLoop;
import cairn.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** One connection to one address. */
final class Endpoint {
  final String address;
  final long created = System.nanoTime();
  private final Executor tasks;
  private final Supplier<Metadata> headers;
  private final ManagedChannel channel;
  private Pipeline pipeline;
  private Pipeline inlineReads;

  /** {@code tasks} runs its tasks on {@code loop}. */
  Endpoint(
      String address,
      Credentials credentials,
      EventLoop loop,
      Executor tasks,
      Supplier<Metadata> headers) {
    this.address = address;
    this.tasks = tasks;
    this.headers = headers;
    NettyChannelBuilder builder =
        (NettyChannelBuilder)
            Grpc.newChannelBuilder(
                HostResolver.TARGET, credentials.forChannel(), HostResolver.registryFor(address));
    credentials.tls().flatMap(TlsSettings::serverName).ifPresent(builder::overrideAuthority);
    channel =
        builder
            .eventLoopGroup(loop)
            .channelType(NioSocketChannel.class)
            .executor(tasks)
            .maxInboundMessageSize(Limits.MESSAGE_BYTES_MAX)
            // gRPC's own retries would hide attempts that may have been applied.
            .disableRetry()
            .keepAliveTime(10, TimeUnit.SECONDS)
            .keepAliveTimeout(10, TimeUnit.SECONDS)
            .build();
  }

  <Q, R> ClientCall<Q, R> start(MethodDescriptor<Q, R> method, ClientCall.Listener<R> listener) {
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
    return last == null || last.isClosed() ? new Pipeline(this, tasks) : last;
  }

  /** Closes the connection once its calls have ended. Later calls fail, and are retried. */
  void retire() {
    channel.shutdown();
    Stream.of(pipeline, inlineReads).filter(Objects::nonNull).forEach(Pipeline::retire);
  }

  boolean isTerminated() {
    return channel.isTerminated();
  }

  void close() {
    channel.shutdownNow();
  }
}
