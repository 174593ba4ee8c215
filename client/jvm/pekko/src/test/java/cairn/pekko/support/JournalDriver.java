package cairn.pekko.support;

import cairn.testing.Eventually;
import com.typesafe.config.ConfigFactory;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.ClassicActorSystemProvider;
import org.apache.pekko.persistence.AtomicWrite;
import org.apache.pekko.persistence.DeleteMessagesSuccess;
import org.apache.pekko.persistence.JournalProtocol;
import org.apache.pekko.persistence.Persistence;
import org.apache.pekko.persistence.PersistentEnvelope;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.persistence.journal.Tagged;
import org.apache.pekko.testkit.javadsl.TestKit;
import scala.jdk.javaapi.CollectionConverters;

/** One incarnation of a classic persistent actor, reduced to its messages to the journal. */
public final class JournalDriver {
  public enum Result {
    STORED,
    REJECTED,
    FAILED
  }

  private final String persistenceId;
  private final String writer = UUID.randomUUID().toString();
  private final ActorRef journal;
  private final TestKit probe;
  private long last;
  private Throwable lastCause;

  public JournalDriver(ClassicActorSystemProvider provider, String persistenceId) {
    ActorSystem system = provider.classicSystem();
    this.persistenceId = persistenceId;
    journal = Persistence.get(system).journalFor("", ConfigFactory.empty());
    probe = new TestKit(system);
  }

  public static Tagged tagged(Object event, String... tags) {
    return new Tagged(event, Set.of(tags));
  }

  /** Replays the journal, and continues after its highest number. */
  public List<Object> recover() {
    journal.tell(
        new JournalProtocol.ReplayMessages(
            1, Long.MAX_VALUE, Long.MAX_VALUE, persistenceId, probe.getRef()),
        probe.getRef());
    List<Object> events = new ArrayList<>();
    while (true) {
      switch (receive()) {
        case JournalProtocol.ReplayedMessage replayed ->
            events.add(replayed.persistent().payload());
        case JournalProtocol.RecoverySuccess success -> {
          last = success.highestSequenceNr();
          return events;
        }
        case JournalProtocol.ReplayMessagesFailure failed ->
            throw new IllegalStateException(failed.cause());
        case Object other -> throw new AssertionError("unexpected reply: " + other);
      }
    }
  }

  /** Skips sequence numbers, as a snapshot above the highest number does. */
  public void skip(long count) {
    last += count;
  }

  /** Persists each event as an atomic write of its own, in one call. */
  public List<Result> persist(Object... events) {
    send(events);
    return results(events.length);
  }

  public void send(Object... events) {
    List<PersistentEnvelope> writes = new ArrayList<>();
    for (Object event : events) {
      writes.add(
          AtomicWrite.apply(
              PersistentRepr.apply(
                  event, ++last, persistenceId, "", false, ActorRef.noSender(), writer)));
    }
    journal.tell(
        new JournalProtocol.WriteMessages(
            CollectionConverters.asScala(writes).toVector(), probe.getRef(), 1),
        probe.getRef());
  }

  public List<Result> results(int count) {
    List<Result> results = new ArrayList<>();
    while (results.size() < count) {
      switch (receive()) {
        case JournalProtocol.WriteMessageSuccess _ -> results.add(Result.STORED);
        case JournalProtocol.WriteMessageRejected rejected -> {
          lastCause = rejected.cause();
          results.add(Result.REJECTED);
        }
        case JournalProtocol.WriteMessageFailure failed -> {
          lastCause = failed.cause();
          results.add(Result.FAILED);
        }
        default -> {}
      }
    }
    return results;
  }

  /** Persists events that must be stored. */
  public JournalDriver store(Object... events) {
    if (!persist(events).stream().allMatch(Result.STORED::equals)) {
      throw new AssertionError("not stored: " + Arrays.toString(events), lastCause);
    }
    return this;
  }

  /** Requests a deletion, and returns the probe that gets its result. */
  public TestKit startDeletion(long to) {
    TestKit deleter = new TestKit(probe.getSystem());
    journal.tell(
        new JournalProtocol.DeleteMessagesTo(persistenceId, to, deleter.getRef()),
        deleter.getRef());
    return deleter;
  }

  public void deleteTo(long to) {
    startDeletion(to).expectMsgClass(DeleteMessagesSuccess.class);
  }

  public Throwable lastCause() {
    return lastCause;
  }

  private Object receive() {
    return probe.expectMsgClass(Eventually.DEADLINE, Object.class);
  }
}
