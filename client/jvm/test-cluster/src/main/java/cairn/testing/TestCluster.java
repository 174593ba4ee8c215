package cairn.testing;

import cairn.api.v1.ClusterGrpc;
import cairn.api.v1.StatusRequest;
import cairn.api.v1.StatusResponse;
import cairn.shaded.io.grpc.Grpc;
import cairn.shaded.io.grpc.InsecureChannelCredentials;
import cairn.shaded.io.grpc.ManagedChannel;
import cairn.shaded.io.grpc.StatusRuntimeException;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/**
 * Three {@code cairn node} processes on free loopback ports, with the node ids 1 to 3.
 *
 * <p>The system property {@code cairn.binary} names the program. Without it, cargo builds the one
 * of the checkout.
 */
public final class TestCluster implements AutoCloseable {
  private static final int NODES = 3;
  private static final String ENDPOINTS_MARKER = "CAIRN_ENDPOINTS=";

  private static String binary;

  private final Path dir;
  private final List<String> endpoints;
  private final Process[] nodes = new Process[NODES];

  private Map<String, String> variables = Map.of();

  private TestCluster(Path dir, List<String> endpoints) {
    this.dir = dir;
    this.endpoints = endpoints;
  }

  /** Starts a new cluster with two shards, and waits until it is ready. */
  public static TestCluster start() {
    return start(2);
  }

  /** Starts a new cluster, and waits until it is ready. */
  public static TestCluster start(int shards) {
    try {
      Path dir = Files.createTempDirectory("cairn-jvm-");
      TestCluster cluster = new TestCluster(dir, layOut(dir, shards));
      cluster.restartStoppedNodes();
      return cluster;
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  /**
   * Lets {@code cairn dev} write the settings. It would restart killed nodes, so it does not run
   * them.
   */
  private static List<String> layOut(Path dir, int shards) throws IOException {
    Process dev =
        command("dev", "--shards", String.valueOf(shards), "--free-ports", "--dir", dir.toString())
            .redirectError(Redirect.INHERIT)
            .start();
    try (BufferedReader output = dev.inputReader()) {
      String line =
          output
              .lines()
              .filter(text -> text.contains(ENDPOINTS_MARKER))
              .findFirst()
              .orElseThrow(() -> new IOException("cairn dev did not start"));
      return List.of(line.split(ENDPOINTS_MARKER)[1].split(","));
    } finally {
      dev.destroy();
      dev.onExit().join();
    }
  }

  /** The path of the {@code cairn} program. */
  public static synchronized String binary() {
    if (binary == null) {
      String given = System.getProperty("cairn.binary", "");
      binary = given.isEmpty() ? build() : checkout().resolve(given).toString();
    }
    return binary;
  }

  private static String build() {
    Processes.run(
        new ProcessBuilder("cargo", "build", "--locked", "-p", "cairn")
            .directory(checkout().toFile()));
    return checkout()
        .resolve(System.getenv().getOrDefault("CARGO_TARGET_DIR", "target"))
        .resolve("debug/cairn")
        .toString();
  }

  /** The root of Cairn's source tree. */
  public static Path checkout() {
    return Path.of(System.getProperty("cairn.checkout"));
  }

  private static ProcessBuilder command(String... arguments) {
    List<String> words = new ArrayList<>(List.of(binary()));
    words.addAll(List.of(arguments));
    ProcessBuilder builder = new ProcessBuilder(words);
    builder.environment().keySet().removeIf(name -> name.startsWith("CAIRN_"));
    return builder;
  }

  /** The client addresses, in the order of the node ids. */
  public List<String> endpoints() {
    return endpoints;
  }

  /** Restarts every node with these variables, such as {@code CAIRN_TLS__MODE}. */
  public void restartWith(Map<String, String> variables) {
    this.variables = variables;
    for (int node = 1; node <= NODES; node++) {
      kill(node);
    }
    restartStoppedNodes();
  }

  /** Runs a command of the CLI against this cluster, and returns its output. */
  public String run(String... arguments) {
    ProcessBuilder builder = command(arguments);
    builder.environment().put("CAIRN_ENDPOINTS", String.join(",", endpoints));
    return Processes.run(builder);
  }

  /** Kills the leader of a shard with SIGKILL. */
  public void killLeader(int shard) {
    kill(Eventually.get("shard " + shard + " has a leader", () -> leader(shard)));
  }

  private Optional<Integer> leader(int shard) {
    return Stream.of(1, 2, 3)
        .filter(node ->
            status(node)
                .filter(status -> status.getShardStates(shard).getLeader() == node)
                .isPresent())
        .findFirst();
  }

  /** Kills a node with SIGKILL. */
  public void kill(int node) {
    nodes[node - 1].destroyForcibly().onExit().join();
  }

  /** Suspends a node, which then accepts connections and never responds, or lets it continue. */
  public void suspend(int node, boolean suspended) {
    Processes.run(
        new ProcessBuilder(
            "sh", "-c", "kill " + (suspended ? "-STOP " : "-CONT ") + nodes[node - 1].pid()));
  }

  /** Starts every node that is not running, and waits until all are ready. */
  public void restartStoppedNodes() {
    for (int node = 1; node <= NODES; node++) {
      if (nodes[node - 1] == null || !nodes[node - 1].isAlive()) {
        startNode(node, variables);
      }
    }
    Eventually.holds(
        "all nodes are ready, with their logs in " + dir,
        () -> Stream.of(1, 2, 3).allMatch(this::isReady));
  }

  /** Restarts a node with a secret of its own, so that it serves clients but has no peers. */
  public void cutOff(int node) {
    kill(node);
    startNode(
        node, Map.of("CAIRN_CLUSTER__SECRET", "a secret that no other node of the cluster has"));
    Eventually.holds("node " + node + " responds", () -> status(node).isPresent());
  }

  private void startNode(int node, Map<String, String> variables) {
    // The node stops when its standard input closes, so none outlives the tests.
    ProcessBuilder builder =
        command(
            "node",
            "--stop-with-parent",
            "--config",
            dir.resolve("node-" + node + ".toml").toString());
    builder.environment().putAll(variables);
    nodes[node - 1] =
        Processes.start(
            builder
                .redirectErrorStream(true)
                .redirectOutput(Redirect.appendTo(dir.resolve("node-" + node + ".log").toFile())));
  }

  /** A node with other settings may demand credentials, so it only has to accept connections. */
  private boolean isReady(int node) {
    if (variables.isEmpty()) {
      return status(node).filter(status -> status.getNotReadyCount() == 0).isPresent();
    }
    String[] address = endpoints.get(node - 1).split(":");
    try (Socket socket = new Socket(address[0], Integer.parseInt(address[1]))) {
      return socket.isConnected();
    } catch (IOException refused) {
      return false;
    }
  }

  private Optional<StatusResponse> status(int node) {
    ManagedChannel channel =
        Grpc.newChannelBuilder(endpoints.get(node - 1), InsecureChannelCredentials.create())
            .build();
    try {
      return Optional.of(
          ClusterGrpc.newBlockingStub(channel)
              .withDeadlineAfter(5, TimeUnit.SECONDS)
              .status(StatusRequest.getDefaultInstance()));
    } catch (StatusRuntimeException unreachable) {
      return Optional.empty();
    } finally {
      channel.shutdownNow();
    }
  }

  @Override
  public void close() {
    for (int node = 1; node <= NODES; node++) {
      kill(node);
    }
    Processes.deleteTree(dir);
  }
}
