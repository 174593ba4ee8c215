package cairn.pekko.jdbc;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;

import cairn.pekko.projection.Session;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import com.typesafe.config.ConfigFactory;
import java.io.IOException;
import java.util.List;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.state.DurableStateStoreRegistry;
import org.apache.pekko.persistence.state.javadsl.DurableStateUpdateStore;
import org.apache.pekko.persistence.state.javadsl.GetObjectResult;
import org.apache.pekko.persistence.typed.javadsl.RetentionCriteria;
import org.apache.pekko.projection.ProjectionBehavior;
import org.apache.pekko.projection.ProjectionId;
import org.apache.pekko.projection.eventsourced.EventEnvelope;
import org.apache.pekko.projection.eventsourced.javadsl.EventSourcedProvider;
import org.apache.pekko.projection.jdbc.javadsl.JdbcHandler;
import org.apache.pekko.projection.jdbc.javadsl.JdbcProjection;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** Follows the migration steps of the manual, from a real PostgreSQL. */
@Tag("manual")
class MigrationTest {
  private static final List<String> IDS =
      IntStream.range(0, 40).mapToObj(n -> "cart|Zürich \"\\" + n * 7919).toList();

  private static final String PROJECTIONS =
      """
      pekko.projection.jdbc.dialect = postgres-dialect
      pekko.projection.jdbc.blocking-jdbc-dispatcher.thread-pool-executor.fixed-pool-size = 4
      """;

  @RegisterExtension static final Fixture fixture = new Fixture(PROJECTIONS);

  /** Every other actor deletes the events that its snapshots cover. */
  private static List<ActorRef<Log.Append>> spawnAll(ActorTestKit kit) {
    RetentionCriteria deleting =
        RetentionCriteria.snapshotEvery(10, 1).withDeleteEventsOnSnapshot();
    return IDS.stream()
        .map(id -> kit.spawn(IDS.indexOf(id) % 2 == 0 ? new Log(id) : new Log(id, deleting)))
        .toList();
  }

  @SuppressWarnings("unchecked")
  private static DurableStateUpdateStore<String> states(ActorTestKit kit, String plugin) {
    return DurableStateStoreRegistry.get(kit.system())
        .getDurableStateStoreFor(DurableStateUpdateStore.class, plugin);
  }

  private static List<String> count(
      ActorTestKit kit, List<ActorRef<Log.Append>> actors, int from, int to) {
    var counting = actors.stream().map(actor -> Log.count(kit.system(), actor, from, to)).toList();
    return counting.stream().map(Eventually::await).toList();
  }

  /** Runs the stock projection until it has seen event {@code last} of every actor. */
  private static void project(ActorTestKit kit, Postgres postgres, String plugin, int last) {
    Supplier<Session> session = () -> new Session(postgres::connect);
    await(JdbcProjection.createTablesIfNotExists(session, kit.system()));
    JdbcHandler<EventEnvelope<String>, Session> handler =
        JdbcHandler.fromFunction((open, event) -> {
          open.see(event.persistenceId(), event.sequenceNr());
        });
    var source = EventSourcedProvider.<String>eventsByTag(kit.system(), plugin, "cart");
    var id = ProjectionId.of("it's-carts", "all");
    var projection =
        kit.spawn(
            ProjectionBehavior.create(
                JdbcProjection.exactlyOnce(id, source, session, () -> handler, kit.system())));
    String done = "SELECT count(*) FROM seen WHERE sequence_nr = " + last;
    Eventually.holds("it has caught up", () -> postgres.query(done).equals("" + IDS.size()));
    projection.tell(ProjectionBehavior.stopMessage());
    kit.createTestProbe().expectTerminated(projection);
  }

  @Test
  void actorsAndTheirProjectionContinueAfterTwoRuns() throws IOException {
    try (Postgres postgres = new Postgres(0)) {
      postgres.query("CREATE TABLE seen (id text, sequence_nr bigint)");
      ActorTestKit jdbc =
          ActorTestKit.create(
              "jdbc",
              postgres
                  .config()
                  .withFallback(ConfigFactory.parseString(PROJECTIONS))
                  .withFallback(Fixture.config(fixture.cluster())));
      List<String> before;
      try {
        var actors = spawnAll(jdbc);
        // Each round is short, so that the projection sees the events before they are deleted.
        for (int last = 9; last <= 36; last += 9) {
          count(jdbc, actors, last - 8, last);
          project(jdbc, postgres, "jdbc-read-journal", last);
          if (last == 18) {
            await(states(jdbc, "jdbc-durable-state-store").upsertObject("state", 1, "old", "x"));
            fixture.cluster().run("migrate", "postgres", postgres.url());
          }
        }
        before = count(jdbc, actors, 37, 45);
        new JournalDriver(jdbc.system(), "emptied").store("a", "b", "c").deleteTo(3);
        new JournalDriver(jdbc.system(), "tags").store(tagged("é".repeat(5000), "x", "y"), "");
        await(states(jdbc, "jdbc-durable-state-store").upsertObject("state", 2, "new", "x"));
        Eventually.holds(
            "the actors have deleted events",
            () ->
                postgres
                    .query(
                        "SELECT count(*) FROM event_journal WHERE deleted AND sequence_number = 30")
                    .equals("20"));
      } finally {
        jdbc.shutdownTestKit();
      }

      fixture.cluster().run("migrate", "postgres", postgres.url());
      String[] convert = {
        "migrate", "offsets", postgres.url(), "--of", "events", "--projection", "it's-carts"
      };
      // The output includes the notes on standard error.
      postgres.query(fixture.cluster().run(convert).replaceAll("(?m)^cairn: .*$", ""));
      project(fixture.kit(), postgres, CairnReadJournal.IDENTIFIER, 45);
      assertEquals(
          "1800|1800", postgres.query("SELECT count(*), count(DISTINCT seen.*) FROM seen"));

      var queries =
          PersistenceQuery.get(fixture.system())
              .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
      assertKeepsOrder(postgres, queries);
      assertEquals(
          List.of("é".repeat(5000)),
          fixture.all(
              queries
                  .currentEventsByTag("y", Offset.noOffset())
                  .map(envelope -> envelope.event())));
      var actors = spawnAll(fixture.kit());
      assertEquals(
          before,
          actors.stream().map(actor -> await(Log.append(fixture.system(), actor))).toList());
      assertEquals(
          before.get(1) + "more", await(Log.append(fixture.system(), actors.get(1), "more")));

      JournalDriver emptied = new JournalDriver(fixture.system(), "emptied");
      assertEquals(List.of(), emptied.recover());
      emptied.store("d");
      assertEquals(
          Optional.of(4L), await(queries.currentLastSequenceNumberByPersistenceId("emptied")));
      assertEquals(
          new GetObjectResult<>(Optional.of("new"), 2),
          await(states(fixture.kit(), "cairn.state").getObject("state")));
      await(states(fixture.kit(), "cairn.state").upsertObject("state", 3, "newer", "x"));
    }
  }

  /** Within each of the two shards, events are in the order of the {@code ordering} column. */
  private static void assertKeepsOrder(Postgres postgres, CairnReadJournal queries) {
    List<String> original =
        postgres
            .query(
                "SELECT sequence_number || ' ' || persistence_id FROM event_journal WHERE"
                    + " persistence_id LIKE 'cart|%' AND NOT deleted ORDER BY ordering")
            .lines()
            .toList();
    for (var shard : queries.sliceRanges(2)) {
      List<String> expected =
          original.stream()
              .filter(row ->
                  queries.sliceForPersistenceId(row.split(" ", 2)[1]) / 512 == shard.first() / 512)
              .toList();
      assertNotEquals(List.of(), expected);
      assertEquals(
          expected,
          fixture.all(
              queries
                  .currentEventsBySlices("cart", shard.first(), shard.second(), Offset.noOffset())
                  .map(envelope -> envelope.sequenceNr() + " " + envelope.persistenceId())));
    }
  }
}
