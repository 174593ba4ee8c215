package cairn.pekko.projection;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.CairnOffset;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.function.LongConsumer;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.projection.ProjectionBehavior;
import org.apache.pekko.projection.ProjectionId;
import org.apache.pekko.projection.eventsourced.javadsl.EventSourcedProvider;
import org.apache.pekko.projection.javadsl.SourceProvider;
import org.apache.pekko.projection.jdbc.javadsl.JdbcHandler;
import org.apache.pekko.projection.jdbc.javadsl.JdbcProjection;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** The stock exactly-once JDBC projection, with its stock offset table, on H2. */
class ProjectionTest {
  private static final String URL = "jdbc:h2:mem:projections;DB_CLOSE_DELAY=-1";
  private static final int ACTORS = 12;
  private static final int EVENTS_PER_ROUND = 10;
  private static final int ROUNDS = 3;

  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          pekko.actor.serializers.one-way = "cairn.pekko.support.OneWaySerializer"
          pekko.actor.serialization-bindings { "java.lang.Double" = one-way }
          pekko.projection.jdbc.dialect = h2-dialect
          pekko.projection.jdbc.blocking-jdbc-dispatcher.thread-pool-executor.fixed-pool-size = 4
          """);

  private record Row(String persistenceId, long sequenceNr) {}

  private final AtomicInteger handled = new AtomicInteger();

  @BeforeAll
  static void createTables() throws SQLException {
    await(JdbcProjection.createTablesIfNotExists(ProjectionTest::session, fixture.system()));
    try (Connection connection = DriverManager.getConnection(URL);
        Statement statement = connection.createStatement()) {
      // No unique key, so that a duplicate shows up.
      statement.execute("CREATE TABLE seen (n IDENTITY, id VARCHAR, sequence_nr BIGINT)");
    }
  }

  @Test
  void byTag() {
    check(
        "tagged",
        () ->
            List.of(
                spawn(
                    "tag",
                    EventSourcedProvider.<String>eventsByTag(
                        fixture.system(), CairnReadJournal.IDENTIFIER, "tagged"),
                    envelope -> new Row(envelope.persistenceId(), envelope.sequenceNr()))));
  }

  @Test
  void bySlices() {
    check("sliced", () -> spawnBySlices("sliced", 4));
  }

  /** The manual's steps for more slice ranges. */
  @Test
  void doublingTheSliceRangesRepeatsAndSkipsNothing() throws SQLException {
    List<String> ids = IntStream.range(0, 40).mapToObj(n -> "split|" + n * 7919).toList();
    var actors = ids.stream().map(id -> fixture.kit().spawn(new Log(id))).toList();
    Runnable write = () -> actors.forEach(actor -> await(Log.append(fixture.system(), actor, "a")));
    LongConsumer awaitAll =
        number ->
            Eventually.holds(
                "every event is seen",
                () ->
                    seen("split").values().stream().filter(all -> all.contains(number)).count()
                        == ids.size());

    var four = spawnBySlices("split", 4);
    write.run();
    awaitAll.accept(1);
    stop(four);
    write.run();
    try (Connection connection = DriverManager.getConnection(URL);
        PreparedStatement copy =
            connection.prepareStatement(
                """
                INSERT INTO "pekko_projection_offset_store"
                SELECT "projection_name", ?, "current_offset", "manifest", "mergeable", "last_updated"
                FROM "pekko_projection_offset_store" WHERE "projection_key" = ?
                """)) {
      for (int min = 0; min < 1024; min += 128) {
        int parent = min / 256 * 256;
        copy.setString(1, "split-" + min + "-" + (min + 127));
        copy.setString(2, "split-" + parent + "-" + (parent + 255));
        copy.execute();
      }
    }
    var eight = spawnBySlices("split", 8);
    awaitAll.accept(2);
    stop(eight);
    Map<String, List<Long>> seen = seen("split");
    ids.forEach(id -> assertEquals(List.of(1L, 2L), seen.get(id), id));
  }

  private List<ActorRef<ProjectionBehavior.Command>> spawnBySlices(String type, int ranges) {
    return EventSourcedProvider.sliceRanges(fixture.system(), CairnReadJournal.IDENTIFIER, ranges)
        .stream()
        .map(range ->
            spawn(
                type + "-" + range.first() + "-" + range.second(),
                EventSourcedProvider.<String>eventsBySlices(
                    fixture.system(),
                    CairnReadJournal.IDENTIFIER,
                    type,
                    range.first(),
                    range.second()),
                envelope -> new Row(envelope.persistenceId(), envelope.sequenceNr())))
        .toList();
  }

  private static void stop(List<ActorRef<ProjectionBehavior.Command>> projections) {
    for (var projection : projections) {
      projection.tell(ProjectionBehavior.stopMessage());
      fixture.kit().createTestProbe().expectTerminated(projection);
    }
  }

  /** The manual's steps for a projection that continues after a migration. */
  @Test
  void offsetOfAnotherPluginIsReplacedInTheTable() throws SQLException {
    var actor = fixture.kit().spawn(new Log("moved|1"));
    await(Log.append(fixture.system(), actor, "imported", "imported too"));
    var queries =
        PersistenceQuery.get(fixture.system())
            .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
    Offset last =
        fixture.all(queries.currentEventsByTag("moved", Offset.noOffset())).get(1).offset();
    try (Connection connection = DriverManager.getConnection(URL);
        Statement statement = connection.createStatement()) {
      statement.execute(
          "INSERT INTO \"pekko_projection_offset_store\" VALUES ('test', 'moved', '1', 'SEQ',"
              + " false, 0)");
      var projection =
          spawn(
              "moved",
              EventSourcedProvider.<String>eventsByTag(
                  fixture.system(), CairnReadJournal.IDENTIFIER, "moved"),
              envelope -> new Row(envelope.persistenceId(), envelope.sequenceNr()));
      statement.execute(
          "UPDATE \"pekko_projection_offset_store\" SET \"manifest\" = '77:C', \"current_offset\" ="
              + " '"
              + ((CairnOffset) last).toBase64()
              + "' WHERE \"projection_key\" = 'moved'");
      await(Log.append(fixture.system(), actor, "new"));
      Eventually.holds("the projection continues", () -> !seen("moved").isEmpty());
      assertEquals(Map.of("moved|1", List.of(3L)), seen("moved"));
      projection.tell(ProjectionBehavior.stopMessage());
    }
  }

  @Test
  void replacingABadEventGetsItsActorAndProjectionRunning() {
    // Pekko's serializer of strings has the id 20.
    checkRepair(
        "replaced",
        "replace replaced|1 2 --text b --serializer-id 20 --manifest=",
        "abcd",
        List.of(1L, 2L, 3L, 4L));
  }

  @Test
  void skippingABadEventGetsItsActorAndProjectionRunning() {
    checkRepair("skipped", "skip skipped|1 2", "acd", List.of(1L, 3L, 4L));
  }

  private void checkRepair(String type, String command, String state, List<Long> numbers) {
    String id = type + "|1";
    new JournalDriver(fixture.system(), id)
        .store(tagged("a", type), tagged(1.5, type), tagged("c", type));
    fixture.kit().createTestProbe().expectTerminated(fixture.kit().spawn(new Log(id)));
    var projection =
        spawn(
            type,
            EventSourcedProvider.<String>eventsByTag(
                fixture.system(), CairnReadJournal.IDENTIFIER, type),
            envelope -> new Row(envelope.persistenceId(), envelope.sequenceNr()));
    Eventually.holds("the projection reaches the bad event", () -> !seen(type).isEmpty());
    assertEquals(Map.of(id, List.of(1L)), seen(type));

    fixture.cluster().run(("journal " + command).split(" "));
    assertEquals(state, await(Log.append(fixture.system(), fixture.kit().spawn(new Log(id)), "d")));
    Eventually.holds("the projection continues", () -> seen(type).get(id).contains(4L));
    stop(List.of(projection));
    assertEquals(Map.of(id, numbers), seen(type));
  }

  private static Session session() {
    return new Session(() -> DriverManager.getConnection(URL));
  }

  private void check(String type, Supplier<List<ActorRef<ProjectionBehavior.Command>>> start) {
    List<String> ids = IntStream.range(0, ACTORS).mapToObj(n -> type + "|" + n * 7919).toList();
    var actors = ids.stream().map(id -> fixture.kit().spawn(new Log(id))).toList();
    for (int round = 0; round < ROUNDS; round++) {
      var projections = start.get();
      int before = handled.get();
      int from = round * EVENTS_PER_ROUND + 1;
      List<CompletionStage<String>> writes =
          actors.stream()
              .map(actor -> Log.count(fixture.system(), actor, from, from + EVENTS_PER_ROUND - 1))
              .toList();
      Eventually.holds("the projection is running", () -> handled.get() > before);
      fixture.cluster().killLeader(round % 2);
      writes.forEach(Eventually::await);
      // The last round waits for everything. The others stop the projection wherever it is.
      if (round == ROUNDS - 1) {
        long last = ROUNDS * EVENTS_PER_ROUND;
        Eventually.holds(
            "every last event is seen",
            () ->
                seen(type).values().stream().filter(numbers -> numbers.contains(last)).count()
                    == ACTORS);
      }
      stop(projections);
      fixture.cluster().restartStoppedNodes();
    }
    List<Long> expected = LongStream.rangeClosed(1, ROUNDS * EVENTS_PER_ROUND).boxed().toList();
    Map<String, List<Long>> seen = seen(type);
    ids.forEach(id -> assertEquals(expected, seen.get(id), id));
    assertTrue(handled.get() > ACTORS * expected.size(), "some transactions were rolled back");
  }

  private <E> ActorRef<ProjectionBehavior.Command> spawn(
      String key, SourceProvider<Offset, E> source, Function<E, Row> toRow) {
    JdbcHandler<E, Session> handler =
        JdbcHandler.fromFunction((session, envelope) -> {
          Row row = toRow.apply(envelope);
          session.see(row.persistenceId, row.sequenceNr);
          if (handled.incrementAndGet() % 50 == 0) {
            throw new IllegalStateException("a planned failure, which restarts the projection");
          }
        });
    var projection =
        JdbcProjection.exactlyOnce(
                ProjectionId.of("test", key),
                source,
                ProjectionTest::session,
                () -> handler,
                fixture.system())
            .withRestartBackoff(Duration.ofMillis(20), Duration.ofMillis(100), 0);
    return fixture.kit().spawn(ProjectionBehavior.create(projection));
  }

  private static Map<String, List<Long>> seen(String type) {
    Map<String, List<Long>> seen = new TreeMap<>();
    try (Connection connection = DriverManager.getConnection(URL);
        PreparedStatement select =
            connection.prepareStatement(
                "SELECT id, sequence_nr FROM seen WHERE id LIKE ? ORDER BY n")) {
      select.setString(1, type + "|%");
      ResultSet rows = select.executeQuery();
      while (rows.next()) {
        seen.computeIfAbsent(rows.getString(1), _ -> new ArrayList<>()).add(rows.getLong(2));
      }
      return seen;
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }
}
