package cairn.client;

import io.grpc.Metadata;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/** The endpoints of one cluster, the one in use, and the credentials for them. */
final class Endpoints {
  private static final Metadata.Key<String> CLUSTER_ID =
      Metadata.Key.of("cairn-cluster-id", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final long RELOAD_INTERVAL_NANOS = TimeUnit.SECONDS.toNanos(2);

  private final ClientSettings settings;
  private final List<Endpoint> all;
  private int current;
  private String clusterId;
  private Credentials credentials;
  private long nextReload = System.nanoTime();
  private String reloadError = "";

  Endpoints(ClientSettings settings, Executor loop) {
    this.settings = settings;
    credentials = Credentials.read(settings).checked();
    all =
        settings.endpoints().stream()
            .map(address -> new Endpoint(address, credentials, loop, this::headers))
            .toList();
    // Spreads the clients of an application over the nodes.
    current = ThreadLocalRandom.current().nextInt(all.size());
  }

  int size() {
    return all.size();
  }

  Endpoint current() {
    if (System.nanoTime() - nextReload >= 0) {
      reload();
    }
    return all.get(current);
  }

  /** Moves on to the next endpoint, unless another call has already left the failed one. */
  void failOver(Endpoint failed) {
    if (all.get(current) == failed) {
      current = (current + 1) % all.size();
    }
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
        latest.checked();
        all.forEach(endpoint -> endpoint.reconnect(latest));
        credentials = latest;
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
    credentials.token().ifPresent(token -> headers.put(AUTHORIZATION, "Bearer " + token));
    return headers;
  }
}
