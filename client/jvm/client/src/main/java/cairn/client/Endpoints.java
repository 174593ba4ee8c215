package cairn.client;

import io.grpc.Metadata;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadLocalRandom;

/** The endpoints of one cluster, and the one in use. */
final class Endpoints {
  private static final Metadata.Key<String> CLUSTER_ID =
      Metadata.Key.of("cairn-cluster-id", Metadata.ASCII_STRING_MARSHALLER);

  private final List<Endpoint> all;
  private int current;
  private String clusterId;

  Endpoints(List<String> addresses, Executor loop) {
    all = addresses.stream().map(address -> new Endpoint(address, loop, this::headers)).toList();
    // Spreads the clients of an application over the nodes.
    current = ThreadLocalRandom.current().nextInt(all.size());
  }

  int size() {
    return all.size();
  }

  Endpoint current() {
    return all.get(current);
  }

  /** Moves on to the next endpoint, unless another call has already left the failed one. */
  void failOver(Endpoint failed) {
    if (current() == failed) {
      current = (current + 1) % all.size();
    }
  }

  boolean isPinned() {
    return clusterId != null;
  }

  /**
   * Binds all later calls to the first cluster that responds, because another one may reuse an
   * address.
   */
  void pin(String clusterId) {
    if (!isPinned()) {
      this.clusterId = clusterId;
    }
  }

  void close() {
    all.forEach(Endpoint::close);
  }

  private Metadata headers() {
    Metadata headers = new Metadata();
    if (isPinned()) {
      headers.put(CLUSTER_ID, clusterId);
    }
    return headers;
  }
}
