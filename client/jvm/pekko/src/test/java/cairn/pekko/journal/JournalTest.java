package cairn.pekko.journal;

import static cairn.pekko.support.JournalDriver.Result.FAILED;
import static cairn.pekko.support.JournalDriver.Result.REJECTED;
import static cairn.pekko.support.JournalDriver.Result.STORED;
import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.client.CairnException;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.pekko.support.Log;
import java.util.List;
import java.util.stream.IntStream;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.persistence.DeleteMessagesSuccess;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class JournalTest {
  @RegisterExtension static final Fixture fixture = new Fixture("");

  private static final Object UNSERIALIZABLE = new Object();

  private static JournalDriver recovered(String persistenceId) {
    JournalDriver driver = new JournalDriver(fixture.system(), persistenceId);
    driver.recover();
    return driver;
  }

  private static List<Object> stored(String persistenceId) {
    return new JournalDriver(fixture.system(), persistenceId).recover();
  }

  @Test
  void typedActorThatMissedAnEventStops() {
    ActorTestKit elsewhere = fixture.newKit("");
    try {
      var old = fixture.kit().spawn(new Log("twice|1"));
      await(Log.append(fixture.system(), old, "a"));
      var young = elsewhere.spawn(new Log("twice|1"));
      assertEquals("ab", await(Log.append(elsewhere.system(), young, "b")));
      Log.append(fixture.system(), old, "c");
      fixture.kit().createTestProbe().expectTerminated(old);
      assertEquals("abd", await(Log.append(elsewhere.system(), young, "d")));
    } finally {
      elsewhere.shutdownTestKit();
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void firstIncarnationToWriteWinsAndNoPartOfTheOtherBatchIsStored(boolean oldWins) {
    String id = "race-" + oldWins;
    JournalDriver old = recovered(id).store("a");
    JournalDriver young = recovered(id);
    JournalDriver loser = oldWins ? young : old;
    (oldWins ? old : young).store("b");
    assertEquals(List.of(FAILED, FAILED), loser.persist("x", "y"));
    assertInstanceOf(CairnException.class, loser.lastCause());
    assertEquals(List.of("a", "b"), stored(id));
  }

  @Test
  void rejectedNumberDoesNotHideTheEventOfAnotherIncarnation() {
    JournalDriver stale = recovered("hidden");
    assertEquals(List.of(REJECTED), stale.persist(UNSERIALIZABLE));
    recovered("hidden").store("a");
    assertEquals(List.of(FAILED), stale.persist("b"));
  }

  @Test
  void skippedNumberDoesNotHideTheEventOfAnotherProcess() {
    JournalDriver stale = recovered("skipped");
    stale.skip(1);
    fixture.cluster().run("journal", "append", "skipped", "a");
    assertEquals(List.of(FAILED), stale.persist("b"));
  }

  @Test
  void batchBehindAFailedOneIsNotStored() {
    JournalDriver stale = recovered("behind");
    recovered("behind").store("a");
    stale.send("x");
    stale.send("y");
    assertEquals(List.of(FAILED, FAILED), stale.results(2));
    assertEquals(List.of("a"), stored("behind"));
  }

  @Test
  void eachInvalidAtomicWriteIsRejectedAlone() {
    JournalDriver driver = recovered("invalid");
    String[] manyTags = IntStream.range(0, 65).mapToObj(Integer::toString).toArray(String[]::new);
    for (Object invalid :
        List.of(
            UNSERIALIZABLE,
            tagged("x", ""),
            tagged("x", "t".repeat(257)),
            tagged("x", manyTags),
            new byte[4 << 20])) {
      assertEquals(
          List.of(REJECTED, STORED, REJECTED, STORED, REJECTED),
          driver.persist(invalid, "a", invalid, "b", invalid));
    }
    assertTrue(
        driver.lastCause().getMessage().contains("limit of 4194304"),
        driver.lastCause().getMessage());
    assertEquals(10, stored("invalid").size());
  }

  @Test
  void writerContinuesBehindNumbersThatThePluginNeverSaw() {
    JournalDriver driver = recovered("gaps");
    driver.skip(10);
    driver.store("a").skip(10);
    driver.store("b");
    assertEquals(List.of("a", "b"), stored("gaps"));
  }

  @Test
  void batchAboveTheLimitsOfOneRequestIsSplit() {
    Object[] many = IntStream.range(0, 2500).mapToObj(Integer::toString).toArray();
    recovered("split").store(many).store(new byte[3 << 20], new byte[3 << 20], "last");
    List<Object> events = stored("split");
    assertEquals(List.of(many), events.subList(0, 2500));
    assertEquals("last", events.get(2502));
  }

  @Test
  void recoverySeesTheWriteThatItsPredecessorLeftInFlight() {
    recovered("in-flight").send(IntStream.range(0, 3000).mapToObj(Integer::toString).toArray());
    assertEquals(3000, stored("in-flight").size());
  }

  @Test
  void deletionOfEverythingSparesTheNextWrite() {
    JournalDriver driver = recovered("delete-all").store("a", "b");
    var deleter = driver.startDeletion(Long.MAX_VALUE);
    driver.store("c");
    deleter.expectMsgClass(DeleteMessagesSuccess.class);
    assertEquals(List.of("c"), stored("delete-all"));
    assertFalse(
        fixture
            .cluster()
            .run("-o", "json", "journal", "read", "delete-all", "--deleted")
            .contains("\"sequence_number\":1"));
  }

  @Test
  void deletionCanKeepTheEventsForOperators() {
    ActorTestKit kit = fixture.newKit("cairn.journal.permanent-delete = off");
    try {
      new JournalDriver(kit.system(), "hide").store("a").deleteTo(1);
    } finally {
      kit.shutdownTestKit();
    }
    assertEquals(List.of(), stored("hide"));
    assertTrue(
        fixture
            .cluster()
            .run("-o", "json", "journal", "read", "hide", "--deleted")
            .contains("\"sequence_number\":1"));
  }
}
