package cairn.pekko.jdbc;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import cairn.testing.TestCluster;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Optional;
import java.util.stream.IntStream;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.state.DurableStateStoreRegistry;
import org.apache.pekko.persistence.state.javadsl.DurableStateUpdateStore;
import org.apache.pekko.persistence.state.javadsl.GetObjectResult;
import org.apache.pekko.persistence.typed.javadsl.RetentionCriteria;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;

/** Follows the migration steps of the manual, from a real PostgreSQL. */
@Tag("manual")
class MigrationTest {
  private static final List<String> IDS =
      IntStream.range(0, 40).mapToObj(n -> "cart|Zürich \"\\" + n * 7919).toList();

  @RegisterExtension static final Fixture fixture = new Fixture("");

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

  private static String export(Postgres postgres, String name) {
    return postgres.psql(
        "-f", TestCluster.checkout().resolve("client/jvm/migration/" + name + ".sql").toString());
  }

  @Test
  void actorsRecoverTheSameStateFromCairn(@TempDir Path dir) throws IOException {
    try (Postgres postgres = new Postgres(0)) {
      ActorTestKit jdbc =
          ActorTestKit.create(
              "jdbc", postgres.config().withFallback(Fixture.config(fixture.cluster())));
      List<String> before;
      try {
        before =
            spawnAll(jdbc).stream()
                .map(actor -> Log.count(jdbc.system(), actor, 1, 45))
                .toList()
                .stream()
                .map(Eventually::await)
                .toList();
        new JournalDriver(jdbc.system(), "emptied").store("a", "b", "c").deleteTo(3);
        new JournalDriver(jdbc.system(), "tags").store(tagged("é".repeat(5000), "x", "y"), "");
        await(states(jdbc, "jdbc-durable-state-store").upsertObject("state", 1, "old", "x"));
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

      Path events = Files.writeString(dir.resolve("events.jsonl"), export(postgres, "events"));
      Path snapshots =
          Files.writeString(dir.resolve("snapshots.jsonl"), export(postgres, "snapshots"));
      fixture.cluster().run("journal", "import", events.toString());
      fixture.cluster().run("snapshot", "import", snapshots.toString());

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

      postgres.query("UPDATE durable_state SET persistence_id = 'tags'");
      assertTrue(
          assertThrows(IllegalStateException.class, () -> export(postgres, "events"))
              .getMessage()
              .contains("both events and a durable state"));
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
