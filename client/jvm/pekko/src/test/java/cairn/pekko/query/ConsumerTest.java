package cairn.pekko.query;

import static cairn.pekko.support.JournalDriver.tagged;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.testing.Eventually;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.stream.KillSwitches;
import org.apache.pekko.stream.SharedKillSwitch;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ConsumerTest {
  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          pekko.actor.serializers.one-way = "cairn.pekko.support.OneWaySerializer"
          pekko.actor.serialization-bindings { "java.lang.Double" = one-way }
          """);

  private final CairnReadJournal queries =
      PersistenceQuery.get(fixture.system())
          .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
  private final SharedKillSwitch members = KillSwitches.shared("members");

  @AfterEach
  void leave() {
    members.shutdown();
  }

  /** Creates a group for the tag of the same name, and joins it. */
  private BlockingQueue<EventBatch> consume(String group) {
    fixture.cluster().run("consumer", "create", group, "--tag", group);
    BlockingQueue<EventBatch> batches = new LinkedBlockingQueue<>();
    queries.consume(group).via(members.flow()).runForeach(batches::add, fixture.system());
    return batches;
  }

  private static EventBatch next(BlockingQueue<EventBatch> batches) throws InterruptedException {
    return batches.poll(Eventually.DEADLINE.toSeconds(), TimeUnit.SECONDS);
  }

  private static List<Object> events(EventBatch batch) {
    return batch.getEnvelopes().stream().map(EventEnvelope::event).toList();
  }

  private static void awaitShown(String group, String text) {
    Eventually.holds(
        "the group shows " + text,
        () -> fixture.cluster().run("-o", "json", "consumer", "show", group).contains(text));
  }

  @Test
  void failedBatchComesAgainAndAnAcknowledgedOneDoesNot() throws InterruptedException {
    JournalDriver driver =
        new JournalDriver(fixture.system(), "answers|1").store(tagged("a", "answers"));
    BlockingQueue<EventBatch> batches = consume("answers");
    EventBatch first = next(batches);
    first.fail("planned");
    first.ack();
    EventBatch again = next(batches);
    assertEquals(List.of("a"), events(again));
    again.ack();
    driver.store("untagged", tagged("b", "answers"));
    EventBatch last = next(batches);
    assertEquals(3, last.envelopes().head().sequenceNr());
    last.ack();
    members.shutdown();
    awaitShown("answers", "\"lag_events\": 0,");
    awaitShown("answers", "\"members\": []");
  }

  @Test
  void memberJoinsAgainAndItsOldBatchCannotAnswerForANewOne() throws InterruptedException {
    new JournalDriver(fixture.system(), "moved|1").store(tagged("a", "moved"));
    BlockingQueue<EventBatch> batches = consume("moved");
    EventBatch old = next(batches);
    for (int shard : List.of(0, 1)) {
      fixture.cluster().killLeader(shard);
      fixture.cluster().restartStoppedNodes();
    }
    assertTrue(next(batches).epoch() > old.epoch());
    old.ack();
    members.shutdown();
    assertEquals(List.of("a"), events(fixture.all(queries.consume("moved").take(1)).getFirst()));
  }

  @Test
  void eventThatCannotBeDeserializedHoldsUpOnlyItsId() throws InterruptedException {
    new JournalDriver(fixture.system(), "poison|bad")
        .store(tagged(1.5, "poison"), tagged("behind", "poison"));
    BlockingQueue<EventBatch> batches = consume("poison");
    awaitShown("poison", "Cannot deserialize event 1 of persistence id [poison|bad]");
    new JournalDriver(fixture.system(), "poison|good").store(tagged("a", "poison"));
    EventBatch good = next(batches);
    assertEquals(List.of("a"), events(good));
    good.ack();
    // The id is listed as failing only once it has failed alone.
    awaitShown("poison", "\"poison|bad\"");
    fixture.cluster().run("consumer", "skip", "poison", "poison|bad");
    assertEquals(List.of("behind"), events(next(batches)));
  }

  @Test
  void unknownGroupFailsTheStream() {
    cairn.pekko.query.scaladsl.CairnReadJournal scalaQueries =
        PersistenceQuery.get(fixture.system()).readJournalFor(CairnReadJournal.IDENTIFIER);
    String message = fixture.failureOf(scalaQueries.consume("unknown").asJava()).getMessage();
    assertTrue(message.contains("there is no consumer group unknown"), message);
  }
}
