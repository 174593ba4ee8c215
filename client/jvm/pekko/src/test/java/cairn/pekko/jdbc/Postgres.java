package cairn.pekko.jdbc;

import cairn.testing.Eventually;
import cairn.testing.Processes;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigFactory;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;

/**
 * A PostgreSQL server in a temporary directory, with the JDBC plugin's schema. Needs {@code
 * pg_config} on the path.
 */
final class Postgres implements AutoCloseable {
  /** PostgreSQL refuses to run as root. */
  private static final boolean ROOT = System.getProperty("user.name").equals("root");

  private final Path bin =
      Path.of(Processes.run(new ProcessBuilder("pg_config", "--bindir")).strip());
  private final Path dir = Files.createTempDirectory("cairn-postgres-");
  private final List<String> running = new ArrayList<>();
  private final String port = freePort();

  /**
   * A commit waits for the primary and for one of the standbys, if there are any, which is a
   * majority as in Cairn.
   */
  Postgres(int standbys) throws IOException {
    if (ROOT) {
      Processes.run(new ProcessBuilder("chown", "postgres", dir.toString()));
    }
    run("initdb", "-D", "primary", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync");
    start("primary", port);
    Path schema = dir.resolve("schema.sql");
    try (InputStream text =
        getClass().getResourceAsStream("/schema/postgres/postgres-create-schema.sql")) {
      Files.copy(text, schema);
    }
    psql("-v", "ON_ERROR_STOP=1", "-f", schema.toString());
    for (int n = 0; n < standbys; n++) {
      run(
          "pg_basebackup",
          "-D",
          "standby" + n,
          "-h",
          "127.0.0.1",
          "-p",
          port,
          "-U",
          "postgres",
          "-R",
          "-c",
          "fast");
      start("standby" + n, freePort());
    }
    if (standbys > 0) {
      psql(
          "-c",
          "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'",
          "-c",
          "SELECT pg_reload_conf()");
      Eventually.holds(
          "the standbys are synchronous",
          () ->
              query("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'")
                  .equals("" + standbys));
    }
  }

  private static String freePort() throws IOException {
    try (ServerSocket socket = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      return Integer.toString(socket.getLocalPort());
    }
  }

  private void start(String name, String listenPort) {
    run(
        "pg_ctl",
        "-D",
        name,
        "-l",
        name + ".log",
        "-w",
        "-o",
        "-h 127.0.0.1 -k '' -N 200 -p " + listenPort,
        "start");
    running.add(name);
  }

  private void run(String program, String... arguments) {
    List<String> words =
        new ArrayList<>(ROOT ? List.of("runuser", "-u", "postgres", "--") : List.of());
    words.add(bin.resolve(program).toString());
    words.addAll(List.of(arguments));
    Processes.run(new ProcessBuilder(words).directory(dir.toFile()));
  }

  String psql(String... arguments) {
    List<String> words =
        new ArrayList<>(
            List.of(
                bin.resolve("psql").toString(),
                "-X",
                "-q",
                "-h",
                "127.0.0.1",
                "-p",
                port,
                "-U",
                "postgres"));
    words.addAll(List.of(arguments));
    return Processes.run(new ProcessBuilder(words));
  }

  String url() {
    return "postgres://postgres@127.0.0.1:" + port + "/postgres";
  }

  Connection connect() throws SQLException {
    return DriverManager.getConnection(
        "jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres");
  }

  String query(String sql) {
    return psql("-At", "-c", sql).strip();
  }

  /** The JDBC plugins with their default settings. */
  Config config() {
    return ConfigFactory.parseString(
            """
            pekko.persistence.journal.plugin = jdbc-journal
            pekko.persistence.snapshot-store.plugin = jdbc-snapshot-store
            pekko.persistence.state.plugin = jdbc-durable-state-store
            slick {
              profile = "slick.jdbc.PostgresProfile$"
              db { driver = org.postgresql.Driver, user = postgres, url = "jdbc:postgresql://127.0.0.1:%s/postgres?reWriteBatchedInserts=true" }
            }
            jdbc-journal.slick = ${slick}
            jdbc-read-journal.slick = ${slick}
            jdbc-snapshot-store.slick = ${slick}
            jdbc-durable-state-store.slick = ${slick}
            """
                .formatted(port))
        .resolve();
  }

  @Override
  public void close() {
    running.forEach(name -> run("pg_ctl", "-D", name, "-m", "immediate", "stop"));
    Processes.deleteTree(dir);
  }
}
