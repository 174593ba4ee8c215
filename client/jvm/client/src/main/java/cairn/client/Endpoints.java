package cairn.client;

import cairn.api.v1.Node;
import cairn.api.v1.StatusResponse;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.netty.channel.EventLoop;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;

/** The endpoints of one cluster, the one in use, and the credentials for them. */
final class Endpoints {
  private static final Metadata.Key<String> CLUSTER_ID =
      Metadata.Key.of("cairn-cluster-id", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final long RELOAD_INTERVAL_NANOS = TimeUnit.SECONDS.toNanos(2);

  /** Failures come in bursts, and each new connection costs a handshake. */
  private static final long RECONNECT_INTERVAL_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  private final ClientSettings settings;
  private final EventLoop loop;
  private final Executor tasks;
  private final List<Endpoint> retired = new ArrayList<>();

  /** The connection to each address, or null until one is needed. */
  private final Endpoint[] connections;

  private int current;
  private String clusterId;
  private Credentials credentials;
  private long nextReload = System.nanoTime();
  private String reloadError = "";

  Endpoints(ClientSettings settings, EventLoop loop, Executor tasks) {
    this.settings = settings;
    this.loop = loop;
    this.tasks = tasks;
    credentials = Credentials.read(settings).checked();
    connections = new Endpoint[settings.endpoints().size()];
    // Spreads the clients of an application over the nodes.
    current = ThreadLocalRandom.current().nextInt(size());
  }

  int size() {
    return connections.length;
  }

  Endpoint current(long now) {
    if (now - nextReload >= 0) {
      reload();
    }
    if (connections[current] == null) {
      connections[current] =
          new Endpoint(settings.endpoints().get(current), credentials, loop, tasks, this::headers);
    }
    return connections[current];
  }

  /**
   * Moves on to the next address, unless another call has already left the failed one. That gets a
   * new connection too, so that a load balancer can choose another node.
   */
  void failOver(Endpoint failed) {
    if (connections[current] == failed) {
      if (System.nanoTime() - failed.created > RECONNECT_INTERVAL_NANOS) {
        retire(current);
      }
      current = (current + 1) % size();
    }
  }

  private void retire(int index) {
    if (connections[index] != null) {
      retired.removeIf(Endpoint::isTerminated);
      retired.add(connections[index]);
      connections[index].retire();
      connections[index] = null;
    }
  }

  private void retireAll() {
    IntStream.range(0, size()).forEach(this::retire);
  }

  /**
   * Makes the next attempt read the credential files, because a node has refused what they held.
   */
  void reloadSoon() {
    nextReload = System.nanoTime();
  }

  private void reload() {
    nextReload = System.nanoTime() + RELOAD_INTERVAL_NANOS;
    try {
      Credentials latest = Credentials.read(settings);
      if (!latest.equals(credentials)) {
        credentials = latest.checked();
        retireAll();
      }
      reloadError = "";
    } catch (IllegalArgumentException invalid) {
      if (!reloadError.equals(invalid.getMessage())) {
        reloadError = invalid.getMessage();
        System.getLogger(CairnClient.class.getName())
            .log(Level.WARNING, "Keeping the previous credentials: " + reloadError);
      }
    }
  }

  boolean isPinned() {
    return clusterId != null;
  }

  /**
   * Binds all later calls to the first cluster that responds, because another one may reuse an
   * address. If one node leads the whole cluster, they go to it, which saves the forwarding.
   */
  void pin(StatusResponse status) {
    if (isPinned()) {
      return;
    }
    clusterId = status.getClusterId();
    for (Node node : status.getNodesList()) {
      int index = settings.endpoints().indexOf(node.getClientAddress());
      if (index >= 0
          && status.getShardStatesList().stream()
              .allMatch(shard -> shard.getLeader() == node.getNodeId())) {
        current = index;
      }
    }
  }

  void close() {
    retireAll();
    retired.forEach(Endpoint::close);
  }

  private Metadata headers() {
    Metadata headers = new Metadata();
    if (isPinned()) {
      headers.put(CLUSTER_ID, clusterId);
    }
    credentials.token().ifPresent(token -> headers.put(AUTHORIZATION, "Bearer " + token));
    return headers;
  }
}
