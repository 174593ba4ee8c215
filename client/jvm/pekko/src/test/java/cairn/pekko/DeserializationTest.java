package cairn.pekko;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.CairnOffset;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.state.javadsl.CairnDurableStateStore;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import java.util.List;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.state.DurableStateStoreRegistry;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class DeserializationTest {
  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          pekko.actor.serializers.one-way = "cairn.pekko.support.OneWaySerializer"
          pekko.actor.serialization-bindings { "java.lang.Double" = one-way }
          """);

  private static void assertNames(String subject, Throwable error) {
    String message = error.getMessage();
    assertTrue(message.contains("Cannot deserialize " + subject), message);
    assertTrue(message.matches(".*serializer id 900 and manifest \\[v1].*planned"), message);
  }

  @Test
  void eventIsNamedWithTheOffsetThatSkipsIt() {
    JournalDriver driver =
        new JournalDriver(fixture.system(), "bad|1")
            .store(tagged("a", "bad"), tagged(1.5, "bad"), tagged("c", "bad"));
    var queries =
        PersistenceQuery.get(fixture.system())
            .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
    String event = "event 2 of persistence id [bad|1]";
    assertNames(event, assertThrows(IllegalStateException.class, driver::recover));
    assertNames(event, fixture.failureOf(queries.eventsByPersistenceId("bad|1", 1, 3)));
    assertNames(
        event, fixture.failureOf(queries.eventsBySlices("bad", 0, 1023, Offset.noOffset())));

    Throwable byTag = fixture.failureOf(queries.eventsByTag("bad", Offset.noOffset()));
    assertNames(event + " at offset CairnOffset(", byTag);
    Offset after = CairnOffset.fromBase64(byTag.getMessage().split("[()]")[1]);
    assertEquals(
        List.of("c"),
        fixture.all(queries.currentEventsByTag("bad", after).map(EventEnvelope::event)));
  }

  @Test
  void durableStateIsNamed() {
    @SuppressWarnings("unchecked")
    CairnDurableStateStore<Double> store =
        DurableStateStoreRegistry.get(fixture.system())
            .getDurableStateStoreFor(
                CairnDurableStateStore.class, CairnDurableStateStore.IDENTIFIER);
    await(store.upsertObject("state|1", 1, 1.5, "state"));
    String revision = "revision 1 of persistence id [state|1]";
    assertNames(revision, awaitFailure(store.getObject("state|1")));
    assertNames(
        revision + " at offset", fixture.failureOf(store.changes("state", Offset.noOffset())));
  }
}
