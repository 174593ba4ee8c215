package cairn.pekko;

import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.persistence.typed.ReplicaId;
import org.apache.pekko.persistence.typed.ReplicationId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.ReplicatedEventSourcedBehavior;
import org.apache.pekko.persistence.typed.javadsl.ReplicatedEventSourcing;
import org.apache.pekko.persistence.typed.javadsl.ReplicationContext;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ReplicatedEventSourcingTest {
  private static final Set<ReplicaId> REPLICAS = Set.of(new ReplicaId("a"), new ReplicaId("b"));

  @RegisterExtension static final Fixture fixture = new Fixture("");

  /** Its state is all its events, sorted, so that a duplicate shows and the order does not. */
  private static final class Letters
      extends ReplicatedEventSourcedBehavior<Log.Append, String, String> {
    Letters(ReplicationContext context) {
      super(context);
    }

    @Override
    public String emptyState() {
      return "";
    }

    @Override
    public CommandHandler<Log.Append, String, String> commandHandler() {
      return (_, command) ->
          Effect().persist(command.events()).thenReply(command.replyTo(), next -> next);
    }

    @Override
    public EventHandler<String, String> eventHandler() {
      return (state, event) ->
          Stream.of((state + event).split("")).sorted().collect(Collectors.joining());
    }

    /** Pekko drops a replicated event that arrives during a save, so none does here. */
    @Override
    public boolean shouldSnapshot(String state, String event, long sequenceNr) {
      return event.equals("c") && getReplicationContext().replicaId().id().equals("b");
    }
  }

  private static ActorRef<Log.Append> spawn(String replica) {
    return fixture
        .kit()
        .spawn(
            ReplicatedEventSourcing.commonJournalConfig(
                new ReplicationId("letters", "1", new ReplicaId(replica)),
                REPLICAS,
                CairnReadJournal.IDENTIFIER,
                Letters::new));
  }

  private static String append(ActorRef<Log.Append> replica, String... events) {
    return await(Log.append(fixture.system(), replica, events));
  }

  private static void assertConverges(String expected, ActorRef<Log.Append> replica) {
    Eventually.holds("the replica has all events", () -> append(replica).contains("z"));
    assertEquals(expected, append(replica));
  }

  @Test
  void replicaResumesFromTheMetadataOfItsSnapshotAndEvents() {
    ActorRef<Log.Append> a = spawn("a");
    ActorRef<Log.Append> b = spawn("b");
    append(a, "a", "b");
    Eventually.holds("b has the first events of a", () -> append(b).equals("ab"));
    append(b, "c");
    append(a, "d");
    Eventually.holds("b has the events of a", () -> append(b).equals("abcd"));
    Eventually.holds("a has the event of b", () -> append(a).equals("abcd"));

    fixture.kit().stop(b);
    append(a, "e", "z");
    assertConverges("abcdez", spawn("b"));
    assertConverges("abcdez", a);
  }
}
