package cairn.pekko.state;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.client.CairnException;
import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.state.javadsl.CairnDurableStateStore;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.testing.Eventually;
import java.util.List;
import java.util.Optional;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.query.DeletedDurableState;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.query.UpdatedDurableState;
import org.apache.pekko.persistence.state.DurableStateStoreRegistry;
import org.apache.pekko.persistence.state.javadsl.GetObjectResult;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.state.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.state.javadsl.DurableStateBehavior;
import org.apache.pekko.stream.testkit.javadsl.TestSink;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class DurableStateTest {
  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          "one-thread { executor = thread-pool-executor, thread-pool-executor.fixed-pool-size = 1"
              + " }");

  private record Append(String text, ActorRef<String> replyTo) {}

  private static final class Text extends DurableStateBehavior<Append, String> {
    Text(String id) {
      super(PersistenceId.ofUniqueId(id));
    }

    @Override
    public String emptyState() {
      return "";
    }

    @Override
    public CommandHandler<Append, String> commandHandler() {
      return (state, command) -> {
        // BEGIN Pekko only
        if (command.text.equals("delete")) {
          // Only the Scala API has this effect. Its class implements both APIs.
          Object delete = org.apache.pekko.persistence.typed.state.scaladsl.Effect.<String>delete();
          @SuppressWarnings("unchecked")
          var effect =
              (org.apache.pekko.persistence.typed.state.javadsl.EffectBuilder<String>) delete;
          return effect.thenReply(command.replyTo, next -> next);
        }
        // END Pekko only
        return Effect().persist(state + command.text).thenReply(command.replyTo, next -> next);
      };
    }
  }

  @SuppressWarnings("unchecked")
  private final CairnDurableStateStore<String> store =
      DurableStateStoreRegistry.get(fixture.system())
          .getDurableStateStoreFor(
              CairnDurableStateStore.class, CairnDurableStateStore.Identifier());

  private static String ask(ActorRef<Append> actor, String text) {
    var probe = fixture.kit().createTestProbe(String.class);
    actor.tell(new Append(text, probe.getRef()));
    return probe.receiveMessage();
  }

  private static String askNewIncarnation(String id, String text) {
    ActorRef<Append> actor = fixture.kit().spawn(new Text(id));
    String state = ask(actor, text);
    fixture.kit().stop(actor);
    return state;
  }

  @Test
  void erasedStateIsEmptyAndContinuesItsRevisions() {
    askNewIncarnation("erased", "a");
    askNewIncarnation("erased", "b");
    fixture.cluster().run("journal", "delete-to", "erased", "all");
    String refusal = Eventually.awaitFailure(store.getObject("erased")).getMessage();
    assertTrue(refusal.contains("it is not erased"), refusal);

    fixture.cluster().run("journal", "delete-to", "erased", "all", "--permanent");
    assertEquals(new GetObjectResult<>(Optional.empty(), 2), await(store.getObject("erased")));
    assertEquals("c", askNewIncarnation("erased", "c"));
    assertEquals(new GetObjectResult<>(Optional.of("c"), 3), await(store.getObject("erased")));
  }

  @Test
  void behaviorRecoversItsStateAndEarlierRevisionsAreRemoved() {
    askNewIncarnation("text", "a");
    askNewIncarnation("text", "b");
    assertEquals("abc", askNewIncarnation("text", "c"));
    assertEquals(new GetObjectResult<>(Optional.of("abc"), 3), await(store.getObject("text")));
    Eventually.holds(
        "one revision is left",
        () ->
            fixture
                    .cluster()
                    .run("-o", "json", "journal", "read", "text", "--deleted")
                    .lines()
                    .count()
                == 1);
  }

  // BEGIN Pekko only
  @Test
  void behaviorContinuesAfterDeletingItsState() {
    askNewIncarnation("deleted", "a");
    assertEquals("", askNewIncarnation("deleted", "delete"));

    assertEquals("b", askNewIncarnation("deleted", "b"));
    boolean isPekko10 =
        fixture.system().settings().config().getString("pekko.version").startsWith("1.0.");
    assertEquals(
        isPekko10 ? "CairnException" : "DeleteRevisionException",
        awaitFailure(store.deleteObject("deleted", 99)).getClass().getSimpleName());
  }

  @Test
  void changeDoesNotOvertakeTheDeletionBeforeIt() {
    ActorRef<Append> actor = fixture.kit().spawn(new Text("overtaken"));
    for (int round = 0; round < 10; round++) {
      assertEquals("a", ask(actor, "a"));
      // The reply does not wait for the store.
      assertEquals("", ask(actor, "delete"));
    }
  }

  @Test
  void persistsThatWereStashedBehindDeletionsAreStored() {
    List<String> commands = List.of("delete", "a", "delete", "delete", "b", "c", "delete", "d");
    for (int incarnation = 0; incarnation < 3; incarnation++) {
      // A new string, as `PersistenceId.of` makes for each incarnation.
      ActorRef<Append> actor = fixture.kit().spawn(new Text(String.join("|", "stashed", "1")));
      var probe = fixture.kit().createTestProbe(String.class);
      commands.forEach(text -> actor.tell(new Append(text, probe.getRef())));
      assertEquals(List.of("", "a", "", "", "b", "bc", "", "d"), probe.receiveSeveralMessages(8));
      assertEquals(Optional.of("d"), await(store.getObject("stashed|1")).value());
      assertEquals("de", ask(actor, "e"));
      fixture.kit().stop(actor);
    }
    assertEquals(new GetObjectResult<>(Optional.of("de"), 27), await(store.getObject("stashed|1")));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void staleBehaviorOnTheSameThreadCannotReuseTheRevisionOfADeletion(boolean sharesTheString) {
    String id = "raced|" + sharesTheString;
    var oneThread =
        org.apache.pekko.actor.typed.Props.empty().withDispatcherFromConfig("one-thread");
    ActorRef<Append> stale = fixture.kit().spawn(new Text(id), oneThread);
    ask(stale, "a");
    ask(fixture.kit().spawn(new Text(sharesTheString ? id : new String(id)), oneThread), "delete");
    var probe = fixture.kit().createTestProbe(String.class);
    stale.tell(new Append("b", probe.getRef()));
    probe.expectTerminated(stale);
    assertEquals(new GetObjectResult<>(Optional.empty(), 2), await(store.getObject(id)));
  }

  @Test
  void projectionBySlicesContinuesBehindADeletion() {
    await(store.upsertObject("projected|BB", 1, "a", ""));
    await(store.deleteObject("projected|BB", 2));
    // The same slice, so that the change comes after the deletion.
    await(store.upsertObject("projected|Aa", 1, "b", ""));
    assertEquals(
        List.of("b"),
        fixture.all(
            org.apache.pekko.projection.state.SourceProviderStandIn.valuesBySlices(
                    store, "projected")
                .filter("b"::equals)
                .take(1)));
  }

  @Test
  void failedDeletionDoesNotLetAStaleBehaviorOverwrite() {
    ActorRef<Append> stale = fixture.kit().spawn(new Text("stale"));
    ask(stale, "a");
    askNewIncarnation("stale", "b");
    ask(stale, "delete");
    var probe = fixture.kit().createTestProbe(String.class);
    stale.tell(new Append("c", probe.getRef()));
    probe.expectTerminated(stale);
    assertEquals("abd", askNewIncarnation("stale", "d"));
  }

  // END Pekko only

  @Test
  void directCallerCannotReuseTheRevisionOfADeletion() {
    await(store.upsertObject("direct", 1, "a", ""));
    await(store.deleteObject("direct", 2));
    assertInstanceOf(CairnException.class, awaitFailure(store.upsertObject("direct", 2, "b", "")));
  }

  @Test
  void behaviorThatMissedARevisionStops() {
    ActorRef<Append> stale = fixture.kit().spawn(new Text("twice"));
    ask(stale, "a");
    askNewIncarnation("twice", "b");
    var probe = fixture.kit().createTestProbe(String.class);
    stale.tell(new Append("c", probe.getRef()));
    probe.expectTerminated(stale);
    assertEquals(Optional.of("ab"), await(store.getObject("twice")).value());
  }

  @Test
  void everyChangeNeedsTheNextRevision() {
    assertEquals(new GetObjectResult<>(Optional.empty(), 0), await(store.getObject("checked")));
    await(store.upsertObject("checked", 1, "a", ""));
    for (long wrong : List.of(0L, 1L, 3L)) {
      assertEquals(
          CairnException.class,
          awaitFailure(store.upsertObject("checked", wrong, "b", "")).getClass());
      awaitFailure(store.deleteObject("checked", wrong));
      assertEquals(new GetObjectResult<>(Optional.of("a"), 1), await(store.getObject("checked")));
    }
    await(store.deleteObject("checked", 2));
    assertEquals(new GetObjectResult<>(Optional.empty(), 2), await(store.getObject("checked")));
    await(store.upsertObject("checked", 3, "c", ""));
    await(store.deleteObject("checked"));
    assertEquals(new GetObjectResult<>(Optional.empty(), 4), await(store.getObject("checked")));
  }

  @Test
  void liveChangesIncludeDeletions() {
    await(store.upsertObject("watched|1", 1, "a", "watched"));
    var probes =
        List.of(
                store.changes("watched", Offset.noOffset()),
                store.changesBySlices("watched", 0, 1023, Offset.noOffset()))
            .stream()
            .map(source ->
                source.runWith(TestSink.create(fixture.system()), fixture.system()).request(5))
            .toList();
    UpdatedDurableState<?> update = null;
    for (var probe : probes) {
      update = assertInstanceOf(UpdatedDurableState.class, probe.expectNext());
      assertEquals(
          List.of("watched|1", 1L, "a"),
          List.of(update.persistenceId(), update.revision(), update.value()));
    }
    await(store.deleteObject("watched|1", 2));
    for (var probe : probes) {
      assertEquals(2, assertInstanceOf(DeletedDurableState.class, probe.expectNext()).revision());
      probe.cancel();
    }
    assertEquals(
        1, fixture.all(store.currentChangesBySlices("watched", 0, 1023, update.offset())).size());
  }

  @Test
  void statesAndEventsStayApart() {
    await(store.upsertObject("mixed|state", 1, "a", "mixed"));
    new JournalDriver(fixture.system(), "mixed|events").store(tagged("b", "mixed"));
    var events =
        PersistenceQuery.get(fixture.system())
            .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);

    assertEquals(
        List.of("mixed|events"),
        fixture.all(
            events
                .currentEventsByTag("mixed", Offset.noOffset())
                .map(envelope -> envelope.persistenceId())));
    assertEquals(
        List.of("mixed|state"),
        fixture.all(
            store
                .currentChanges("mixed", Offset.noOffset())
                .map(change -> change.persistenceId())));
    assertEquals(List.of("mixed|events"), fixture.all(events.currentPersistenceIds()));
    List<String> states = fixture.all(store.currentPersistenceIds(Optional.empty(), 100));
    assertTrue(states.contains("mixed|state"));
    assertFalse(states.contains("mixed|events"));

    assertTrue(
        awaitFailure(store.getObject("mixed|events"))
            .getMessage()
            .contains("both events and a durable state"));
    Exception replay =
        assertThrows(
            IllegalStateException.class,
            new JournalDriver(fixture.system(), "mixed|state")::recover);
    assertTrue(replay.getMessage().contains("both events and a durable state"));
  }
}
