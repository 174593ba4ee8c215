package cairn.pekko.journal;

import static cairn.pekko.support.JournalDriver.Result.FAILED;
import static cairn.pekko.support.JournalDriver.Result.REJECTED;
import static org.junit.jupiter.api.Assertions.assertEquals;

import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.testing.Eventually;
import java.util.ArrayList;
import java.util.List;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.Props;
import org.apache.pekko.persistence.AbstractPersistentActor;
import org.apache.pekko.persistence.journal.WriteEventAdapter;
import org.apache.pekko.testkit.javadsl.TestKit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ClassicActorTest {
  /** Throws for every event that is a {@code Long}. */
  public static final class Throwing implements WriteEventAdapter {
    @Override
    public String manifest(Object event) {
      return "";
    }

    @Override
    public Object toJournal(Object event) {
      throw new IllegalStateException("a planned failure");
    }
  }

  /** Persists a string, and reports any other result. Persists a number's worth asynchronously. */
  static final class Classic extends AbstractPersistentActor {
    private final String id;
    private final ActorRef observer;
    private final List<String> misdelivered = new ArrayList<>();

    Classic(String id, ActorRef observer) {
      this.id = id;
      this.observer = observer;
    }

    @Override
    public String persistenceId() {
      return id;
    }

    @Override
    public Receive createReceiveRecover() {
      return receiveBuilder().matchAny(_ -> {}).build();
    }

    @Override
    public Receive createReceive() {
      return receiveBuilder()
          .match(Integer.class, this::persistMany)
          .matchEquals(true, _ -> deferAsync("end", got -> report("end", got)))
          .matchAny(event -> persist(event, stored -> observer.tell(stored, self())))
          .build();
    }

    /** The deferred call forms a batch of its own, which needs no request to the cluster. */
    private void persistMany(int count) {
      for (int n = 0; n < count; n++) {
        String event = "event " + n;
        persistAsync(event, got -> check(event, got));
      }
      self().tell(true, self());
    }

    private void check(String expected, String got) {
      if (!expected.equals(got)) {
        misdelivered.add(got + " instead of " + expected);
      }
    }

    private void report(String expected, String got) {
      check(expected, got);
      observer.tell(misdelivered.stream().limit(3).toList(), self());
    }

    @Override
    public void onPersistRejected(Throwable cause, Object event, long sequenceNr) {
      observer.tell(REJECTED, self());
    }

    @Override
    public void onPersistFailure(Throwable cause, Object event, long sequenceNr) {
      observer.tell(FAILED, self());
    }
  }

  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          cairn.journal.event-adapters.throwing = "cairn.pekko.journal.ClassicActorTest$Throwing"
          cairn.journal.event-adapter-bindings { "java.lang.Long" = throwing }
          """);

  private final TestKit probe = new TestKit(fixture.system().classicSystem());

  private ActorRef spawn(String id) {
    return probe.childActorOf(Props.create(Classic.class, id, probe.getRef()));
  }

  private Object ask(ActorRef actor, Object message) {
    actor.tell(message, ActorRef.noSender());
    return probe.expectMsgClass(Eventually.DEADLINE, Object.class);
  }

  @Test
  void everyHandlerGetsItsOwnEvent() {
    ActorRef actor = spawn("order");
    for (int round = 0; round < 30; round++) {
      assertEquals(List.of(), ask(actor, 3000));
    }
  }

  @Test
  void firstWriteOfAStaleActorFailsAlthoughItsAdapterSkippedTheNumberThatWasTaken() {
    ActorRef stale = spawn("adapter");
    assertEquals(REJECTED, ask(stale, 1L));
    assertEquals("a", ask(spawn("adapter"), "a"));
    assertEquals(FAILED, ask(stale, "b"));
    assertEquals(List.of("a"), new JournalDriver(fixture.system(), "adapter").recover());
  }

  @Test
  void actorContinuesBehindTheNumbersThatItsAdapterSkipped() {
    ActorRef actor = spawn("skipping");
    for (String event : List.of("a", "b")) {
      assertEquals(REJECTED, ask(actor, 1L));
      assertEquals(event, ask(actor, event));
    }
  }
}
