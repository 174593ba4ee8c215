package cairn.pekko.snapshot;

import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.support.Fixture;
import cairn.pekko.support.Log;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigFactory;
import java.util.Optional;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.persistence.DeleteSnapshotsSuccess;
import org.apache.pekko.persistence.Persistence;
import org.apache.pekko.persistence.SaveSnapshotFailure;
import org.apache.pekko.persistence.SaveSnapshotSuccess;
import org.apache.pekko.persistence.SelectedSnapshot;
import org.apache.pekko.persistence.SnapshotMetadata;
import org.apache.pekko.persistence.SnapshotProtocol;
import org.apache.pekko.persistence.SnapshotSelectionCriteria;
import org.apache.pekko.testkit.javadsl.TestKit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import scala.jdk.javaapi.OptionConverters;

class SnapshotStoreTest {
  @RegisterExtension static final Fixture fixture = new Fixture("");

  private final TestKit probe = new TestKit(fixture.system().classicSystem());

  private void send(Object message) {
    Persistence.get(fixture.system())
        .snapshotStoreFor("", ConfigFactory.empty())
        .tell(message, probe.getRef());
  }

  private void save(String id, Object state) {
    send(new SnapshotProtocol.SaveSnapshot(new SnapshotMetadata(id, 5, 0), state));
  }

  private Optional<Object> load(String id) {
    send(new SnapshotProtocol.LoadSnapshot(id, SnapshotSelectionCriteria.latest(), Long.MAX_VALUE));
    return OptionConverters.toJava(
            probe.expectMsgClass(SnapshotProtocol.LoadSnapshotResult.class).snapshot())
        .map(SelectedSnapshot::snapshot);
  }

  @Test
  void lastOfSeveralSavesAtOneNumberWins() {
    for (int n = 0; n < 10; n++) {
      save("same", "state " + n);
    }
    for (int n = 0; n < 10; n++) {
      probe.expectMsgClass(SaveSnapshotSuccess.class);
    }
    assertEquals(Optional.of("state 9"), load("same"));
  }

  @Test
  void failedSaveKeepsTheEarlierSnapshotAtItsNumber() {
    save("kept", "good");
    probe.expectMsgClass(SaveSnapshotSuccess.class);
    save("kept", new Object());
    probe.expectMsgClass(SaveSnapshotFailure.class);
    assertEquals(Optional.of("good"), load("kept"));
  }

  @Test
  void loadOfALargeSnapshotOutlastsTheDefaultRecoveryTimeout() {
    String state = "x".repeat(16 << 20);
    save("large", state);
    probe.expectMsgClass(SaveSnapshotSuccess.class);
    // The default of 30 s, scaled down.
    ActorTestKit kit =
        fixture.newKit("pekko.persistence.journal-plugin-fallback.recovery-event-timeout = 1ms");
    try {
      assertEquals(
          state.length(), await(Log.append(kit.system(), kit.spawn(new Log("large")))).length());
      Config cairn = kit.system().settings().config().getConfig("cairn");
      assertTrue(
          cairn
                  .getDuration("journal.recovery-event-timeout")
                  .compareTo(cairn.getDuration("snapshot.circuit-breaker.call-timeout"))
              > 0);
    } finally {
      kit.shutdownTestKit();
    }
  }

  @Test
  void deletionUpToANegativeNumberDeletesNothing() {
    save("negative", "good");
    probe.expectMsgClass(SaveSnapshotSuccess.class);
    send(
        new SnapshotProtocol.DeleteSnapshots(
            "negative", SnapshotSelectionCriteria.create(-3, Long.MAX_VALUE)));
    probe.expectMsgClass(DeleteSnapshotsSuccess.class);
    assertEquals(Optional.of("good"), load("negative"));
  }
}
