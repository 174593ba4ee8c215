package cairn.client;

import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.BlockedJournal;
import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.ConsumeResponse;
import cairn.api.v1.ConsumedJournal;
import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.GroupSettings;
import cairn.api.v1.GroupStart;
import cairn.api.v1.GroupState;
import cairn.api.v1.Reason;
import cairn.api.v1.StoredEvent;
import cairn.testing.Eventually;
import cairn.testing.TestCluster;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** Each test has a group for the ids that start with its name. */
class GroupTest {
  private static TestCluster cluster;
  private static CairnClient client;

  @BeforeAll
  static void start() {
    cluster = TestCluster.start();
    client =
        CairnClient.create(
            ClientSettings.of(cluster.endpoints()).withTimeout(Duration.ofSeconds(40)));
  }

  @AfterAll
  static void stop() {
    client.close();
    cluster.close();
  }

  private static GroupSettings settings(String name) {
    return GroupSettings.newBuilder().setPersistenceIdPrefix(name).setAttemptsMax(1).build();
  }

  private static Group create(String name) {
    Group group = client.group(name);
    assertTrue(await(group.create(settings(name))));
    return group;
  }

  private static Cursor<ConsumedBatch> join(String name) {
    return client.consume(ConsumeRequest.Join.newBuilder().setGroup(name).build());
  }

  private static void write(String persistenceId, long number) {
    await(client.write(Requests.write(persistenceId, number, 8)));
  }

  private static ConsumedBatch next(Cursor<ConsumedBatch> member) {
    return await(member.next()).orElseThrow();
  }

  private static List<EventKey> keys(ConsumedBatch batch) {
    return batch.events().stream().map(ConsumedEvent::key).toList();
  }

  private static void assertRefused(Reason reason, CompletionStage<?> call) {
    Throwable error = awaitFailure(call);
    assertEquals(CairnException.class, error.getClass(), error.toString());
    assertEquals(reason, ((CairnException) error).reason(), error.toString());
  }

  @Test
  void groupIsCreatedDescribedChangedAndDeleted() {
    Group group = create("life");
    assertFalse(await(group.create(settings("life"))));
    assertRefused(Reason.REASON_CONFLICT, group.create(settings("other")));
    await(group.setLimits(Duration.ofSeconds(7), 0, 9));
    assertRefused(Reason.REASON_INVALID, group.setLimits(Duration.ofNanos(1), 0, 0));
    ConsumerGroup described = await(group.describe());
    assertEquals(GroupState.GROUP_STATE_NO_MEMBERS, described.getState());
    assertEquals(
        settings("life").toBuilder().setAckTimeoutMillis(7000).setParkedMax(9).build(),
        described.getSettings());
    assertTrue(await(client.groups()).stream().anyMatch(each -> each.getName().equals("life")));

    await(group.delete());
    assertRefused(Reason.REASON_NOT_FOUND, group.describe());
    assertRefused(Reason.REASON_NOT_FOUND, group.delete());
    assertRefused(Reason.REASON_NOT_FOUND, group.pause());
  }

  @Test
  void emptyNameOrIdDoesNotStandForAll() {
    Group group = create("empty");
    assertRefused(Reason.REASON_INVALID, client.group("").describe());
    assertRefused(Reason.REASON_INVALID, group.retry(""));
    assertRefused(Reason.REASON_INVALID, group.skip("a\uD800", 1));
  }

  /** Fails every batch with one of the events, and notes the others, as "id/number". */
  private static void process(Cursor<ConsumedBatch> member, String bad, Set<String> handled) {
    member
        .next()
        .thenAccept(next ->
            next.ifPresent(batch -> {
              List<String> names =
                  batch.events().stream()
                      .map(each ->
                          each.persistenceId() + "/" + each.stored().getEvent().getSequenceNumber())
                      .toList();
              if (names.contains(bad)) {
                batch.fail("planned");
              } else {
                handled.addAll(names);
                batch.ack();
              }
              process(member, bad, handled);
            }));
  }

  /** Writes good events meanwhile, because only a member that handles others gets an id parked. */
  private static BlockedJournal awaitParked(Group group, String goodId) {
    return Eventually.get(
        "an id is parked",
        () -> {
          write(goodId, await(client.highest(goodId)).getHighest() + 1);
          return await(group.describe()).getParkedList().stream().findFirst();
        });
  }

  @Test
  void parkedIdIsRetriedAndItsEventSkipped() {
    Group group = create("parked");
    write("parked-bad", 1);
    write("parked-bad", 2);
    Set<String> handled = ConcurrentHashMap.newKeySet();
    try (Cursor<ConsumedBatch> member = join("parked")) {
      process(member, "parked-bad/1", handled);
      BlockedJournal parked = awaitParked(group, "parked-good");
      assertEquals("parked-bad", parked.getPersistenceId());
      assertEquals("planned", parked.getError());
      assertFalse(await(group.retry("parked-good")));
      assertTrue(await(group.retry("parked-bad")));
      awaitParked(group, "parked-good");
      assertEquals(1, await(group.retryAll()));
      awaitParked(group, "parked-good");

      assertRefused(Reason.REASON_NOT_FOUND, group.skip("parked-bad", 2));
      assertFalse(handled.contains("parked-bad/2"));
      await(group.skip("parked-bad", parked.getSequenceNumber()));
      Eventually.holds("the next event arrives", () -> handled.contains("parked-bad/2"));
      assertRefused(Reason.REASON_NOT_FOUND, group.skip("parked-bad", 1));
    }
  }

  @Test
  void keysRiseAndStayTheSameWhenEventsComeAgain() {
    write("keys", 1);
    write("keys", 2);
    Group group = client.group("keys");
    await(group.create(settings("keys"), GroupStart.newBuilder().setNow(true).build()));
    write("keys", 3);
    try (Cursor<ConsumedBatch> member = join("keys")) {
      long position = await(client.readLast("keys")).orElseThrow().getPosition();
      assertEquals(List.of(new EventKey(0, position)), keys(next(member)));

      await(group.seek(GroupStart.newBuilder().setBeginning(true).build()));
      ConsumedBatch all = next(member);
      List<EventKey> keys = keys(all);
      assertEquals(3, keys.size());
      assertEquals(keys, keys.stream().distinct().sorted().toList());
      assertEquals(new EventKey(0, position), keys.getLast());
      all.ack();

      Eventually.holds("the answer counts", () -> await(group.describe()).getLagEvents() == 0);
      await(group.redeliver("keys", 2));
      // The acknowledgement may not be stored yet, and the first event then comes again too.
      List<EventKey> again = keys(next(member));
      assertEquals(keys.subList(1, 3), again.subList(again.size() - 2, again.size()));
    }
  }

  @Test
  void keyOfALaterGenerationIsHigherWhateverItsPosition() {
    ConsumedJournal.Builder journal =
        ConsumedJournal.newBuilder()
            .addEvents(StoredEvent.newBuilder().setPosition(9))
            .addEvents(StoredEvent.newBuilder().setPosition(10))
            .addAllGenerations(List.of(0L, 7L));
    ConsumeResponse response = ConsumeResponse.newBuilder().addJournals(journal).build();
    assertEquals(
        List.of(new EventKey(0, 9), new EventKey(7, 10)),
        keys(new ConsumedBatch(response, _ -> {})));
    assertTrue(new EventKey(7, 10).compareTo(new EventKey(0, 11)) > 0);
  }

  @Test
  void memberWarnsOnceOfEachPauseAndContinuesAfterIt() {
    List<LogRecord> logged = new CopyOnWriteArrayList<>();
    Logger logger = Logger.getLogger(CairnClient.class.getName());
    logger.setFilter(record -> !logged.add(record));
    Group group = create("paused");
    await(group.pause());
    write("paused", 1);
    try (Cursor<ConsumedBatch> member = join("paused")) {
      CompletionStage<Optional<ConsumedBatch>> first = member.next();
      Eventually.holds("the member warns", () -> !logged.isEmpty());
      assertEquals(Level.WARNING, logged.getFirst().getLevel());
      String message = logged.getFirst().getMessage();
      assertTrue(message.contains("cairn consumer resume paused"), message);

      // The member joins again, and another heartbeat tells of the same pause.
      long epoch = await(group.describe()).getEpoch();
      await(group.setLimits(Duration.ZERO, 2, 0));
      Eventually.holds(
          "the member has joined again",
          () -> {
            ConsumerGroup now = await(group.describe());
            return now.getEpoch() > epoch
                && now.getSettings().getAttemptsMax() == 2
                && now.getMembersCount() == 1;
          });
      assertEquals(GroupState.GROUP_STATE_PAUSED, await(group.describe()).getState());
      assertFalse(first.toCompletableFuture().isDone());
      await(group.resume());
      assertEquals(1, await(first).orElseThrow().events().size());
      assertEquals(1, logged.size());

      await(group.pause());
      Eventually.holds("the member warns of the second pause", () -> logged.size() == 2);
    } finally {
      logger.setFilter(null);
    }
  }
}
