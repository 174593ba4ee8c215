package cairn.pekko.query;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.GroupSettings;
import cairn.api.v1.GroupStart;
import cairn.api.v1.GroupState;
import cairn.api.v1.Reason;
import cairn.client.CairnException;
import cairn.client.EventKey;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.query.scaladsl.Group;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.testing.Eventually;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.stream.KillSwitches;
import org.apache.pekko.stream.SharedKillSwitch;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import scala.concurrent.Future;
import scala.concurrent.duration.FiniteDuration;
import scala.jdk.javaapi.FutureConverters;

class ConsumerTest {
  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          pekko.actor.serializers.one-way = "cairn.pekko.support.OneWaySerializer"
          pekko.actor.serialization-bindings { "java.lang.Double" = one-way }
          cairn.journal.event-adapters.splitter = "cairn.pekko.query.QueryTest$Splitter"
          cairn.journal.event-adapter-bindings { "java.lang.Integer" = splitter }
          """);

  private final CairnReadJournal queries =
      PersistenceQuery.get(fixture.system())
          .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
  private final cairn.pekko.query.scaladsl.CairnReadJournal scalaQueries =
      PersistenceQuery.get(fixture.system()).readJournalFor(CairnReadJournal.IDENTIFIER);
  private final SharedKillSwitch members = KillSwitches.shared("members");

  @AfterEach
  void leave() {
    members.shutdown();
  }

  /** Creates a group for the tag of the same name, and joins it. */
  private BlockingQueue<EventBatch> consume(String group) {
    await(queries.group(group).create(GroupSettings.newBuilder().setTag(group).build()));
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

  private void awaitThat(String group, String what, Predicate<ConsumerGroup> condition) {
    Eventually.holds(what, () -> condition.test(await(queries.group(group).describe())));
  }

  private static <T> T result(Future<T> future) {
    return await(FutureConverters.asJava(future));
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
    awaitThat("answers", "the group has no lag", group -> group.getLagEvents() == 0);
    awaitThat("answers", "the member has left", group -> group.getMembersCount() == 0);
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
    String error = "Cannot deserialize event 1 of persistence id [poison|bad]";
    awaitThat(
        "poison",
        "the id has failed alone",
        group ->
            Stream.concat(group.getFailingList().stream(), group.getParkedList().stream())
                .anyMatch(blocked -> blocked.getError().contains(error)));
    new JournalDriver(fixture.system(), "poison|good").store(tagged("a", "poison"));
    EventBatch good = next(batches);
    assertEquals(List.of("a"), events(good));
    good.ack();
    result(scalaQueries.group("poison").skip("poison|bad", 1));
    assertEquals(List.of("behind"), events(next(batches)));
  }

  @Test
  void storedEventHasOneKeyHoweverManyEnvelopesItsAdapterYields() throws InterruptedException {
    new JournalDriver(fixture.system(), "keys|1")
        .store(tagged(2, "keys"), tagged(0, "keys"), tagged("a", "keys"));
    BlockingQueue<EventBatch> batches = consume("keys");
    EventBatch batch = next(batches);
    assertEquals(List.of("part 0", "part 1", "a"), events(batch));
    assertEquals(
        List.of(List.of("part 0", "part 1"), List.of(), List.of("a")),
        batch.getKeyedEvents().stream()
            .map(keyed -> keyed.getEnvelopes().stream().map(EventEnvelope::event).toList())
            .toList());
    assertEquals("keys|1", batch.keyedEvents().apply(1).persistenceId());
    List<EventKey> keys = batch.getKeyedEvents().stream().map(KeyedEvent::key).toList();
    assertEquals(keys, keys.stream().distinct().sorted().toList());

    batch.fail("planned");
    KeyedEvent again = next(batches).keyedEvents().head();
    assertEquals(keys.getFirst(), again.key());
    assertEquals(2, again.envelopes().size());
  }

  @Test
  void groupIsAdministeredFromScala() throws InterruptedException {
    new JournalDriver(fixture.system(), "scala|1").store(tagged("a", "scala"));
    Group group = scalaQueries.group("scala");
    GroupSettings settings = GroupSettings.newBuilder().setTag("scala").build();
    assertTrue(result(group.create(settings, GroupStart.newBuilder().setNow(true).build())));
    assertFalse(result(group.create(settings)));
    assertTrue(result(scalaQueries.groups()).exists(each -> each.getName().equals("scala")));
    assertFalse(result(group.retry("scala|1")));
    assertEquals(0, result(group.retryAll()));

    result(group.pause());
    assertEquals(GroupState.GROUP_STATE_PAUSED, result(group.describe()).getState());
    result(group.redeliver("scala|1", 1));
    BlockingQueue<EventBatch> batches = consume("scala");
    result(group.resume());
    assertEquals(List.of("a"), events(next(batches)));
    result(group.seek(GroupStart.newBuilder().setBeginning(true).build()));
    assertEquals(List.of("a"), events(next(batches)));

    result(group.setLimits(FiniteDuration.create(7, TimeUnit.SECONDS), 0, 0));
    assertEquals(7000, result(group.describe()).getSettings().getAckTimeoutMillis());
    result(group.delete());
    Throwable error = awaitFailure(FutureConverters.asJava(group.describe()));
    assertEquals(Reason.REASON_NOT_FOUND, assertInstanceOf(CairnException.class, error).reason());
  }

  @Test
  void unknownGroupFailsTheStream() {
    String message = fixture.failureOf(scalaQueries.consume("unknown").asJava()).getMessage();
    assertTrue(message.contains("there is no consumer group unknown"), message);
  }
}
