package cairn.pekko;

import static cairn.pekko.support.JournalDriver.Result.FAILED;
import static cairn.pekko.support.JournalDriver.Result.STORED;
import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.client.CairnException;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.typed.javadsl.RetentionCriteria;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class FailoverTest {
  private static final int ACTORS = 100;

  @RegisterExtension static final Fixture fixture = new Fixture("");

  private final AtomicInteger acknowledged = new AtomicInteger();
  private final AtomicBoolean over = new AtomicBoolean();

  private static List<ActorRef<Log.Append>> spawnAll() {
    RetentionCriteria retention =
        RetentionCriteria.snapshotEvery(7, 1).withDeleteEventsOnSnapshot();
    return IntStream.range(0, ACTORS)
        .mapToObj(n -> fixture.kit().spawn(new Log("failover|" + n * 31, retention)))
        .toList();
  }

  /** Appends numbers until the test is over. Returns the last. */
  private CompletionStage<Integer> countOn(ActorRef<Log.Append> actor, int next) {
    return Log.append(fixture.system(), actor, next + ",")
        .thenCompose(_ -> {
          acknowledged.incrementAndGet();
          return over.get() ? CompletableFuture.completedFuture(next) : countOn(actor, next + 1);
        });
  }

  private void waitForProgress() {
    int target = acknowledged.get() + 10 * ACTORS;
    Eventually.holds("the actors make progress", () -> acknowledged.get() >= target);
  }

  @Test
  void actorsPersistSnapshotAndRecoverWhileLeadersAreKilled() {
    // These actors stop at their first failure, so a reply also proves that its actor never
    // restarted.
    List<ActorRef<Log.Append>> actors = spawnAll();
    List<CompletionStage<Integer>> counts =
        actors.stream().map(actor -> countOn(actor, 1)).toList();
    for (int shard : List.of(0, 1)) {
      waitForProgress();
      fixture.cluster().killLeader(shard);
      waitForProgress();
      fixture.cluster().restartStoppedNodes();
    }
    over.set(true);
    counts.forEach(Eventually::await);
    actors.forEach(fixture.kit()::stop);

    List<CompletionStage<String>> recovered =
        spawnAll().stream().map(actor -> Log.append(fixture.system(), actor)).toList();
    fixture.cluster().killLeader(0);
    for (int n = 0; n < ACTORS; n++) {
      String expected =
          IntStream.rangeClosed(1, await(counts.get(n)))
              .mapToObj(number -> number + ",")
              .collect(Collectors.joining());
      assertEquals(expected, await(recovered.get(n)), "actor " + n);
    }
    fixture.cluster().restartStoppedNodes();
    assertTrue(
        fixture
            .cluster()
            .run("-o", "json", "snapshot", "ls", "failover|0")
            .contains("sequence_number"));
  }

  @Test
  void unreachableClusterFailsCallsInTimeAndThePluginRecovers() {
    ActorTestKit kit = fixture.newKit("cairn.client.timeout = 3s");
    try {
      JournalDriver driver = new JournalDriver(kit.system(), "outage");
      Eventually.holds("the plugin connects", () -> recovers(driver));
      List.of(1, 2, 3).forEach(fixture.cluster()::kill);
      long started = System.nanoTime();
      assertEquals(List.of(FAILED), driver.persist("lost"));
      assertInstanceOf(CairnException.class, driver.lastCause());
      var queries =
          PersistenceQuery.get(kit.system())
              .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
      assertInstanceOf(
          CairnException.class, fixture.failureOf(queries.eventsByTag("t", Offset.noOffset())));
      assertTrue(
          System.nanoTime() - started < Duration.ofSeconds(30).toNanos(),
          "the client's timeout ends the calls");

      fixture.cluster().restartStoppedNodes();
      Eventually.holds("the plugin reconnects", () -> recovers(driver));
      Eventually.holds(
          "the plugin writes",
          () -> recovers(driver) && driver.persist("a").equals(List.of(STORED)));
      assertEquals("a", new JournalDriver(fixture.system(), "outage").recover().getFirst());
    } finally {
      kit.shutdownTestKit();
    }
  }

  private static boolean recovers(JournalDriver driver) {
    try {
      driver.recover();
      return true;
    } catch (IllegalStateException failed) {
      return false;
    }
  }
}
