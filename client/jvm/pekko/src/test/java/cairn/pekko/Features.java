package cairn.pekko;

import cairn.pekko.query.javadsl.CairnReadJournal;
import com.typesafe.config.ConfigFactory;
import java.time.Duration;
import java.util.Random;
import java.util.function.IntFunction;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.Props;
import org.apache.pekko.pattern.Patterns;
import org.apache.pekko.persistence.AbstractPersistentActor;
import org.apache.pekko.persistence.DeleteMessagesSuccess;
import org.apache.pekko.persistence.SaveSnapshotSuccess;
import org.apache.pekko.persistence.SnapshotOffer;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.stream.javadsl.Sink;
import org.apache.pekko.stream.javadsl.Source;

/**
 * Pekko's part of "Features and sizes" in ops/docs/performance.md. Takes the endpoints and the
 * number of journals, reads a step from each line of its input, and prints the step's count.
 */
final class Features {
  private static final int IN_FLIGHT = 128;
  private static final byte[] STATE = new byte[1024];

  private final ActorSystem system;
  private final CairnReadJournal queries;
  private final ActorRef[] carts;

  private Features(String endpoints, int journals) {
    String config =
        """
        cairn.client.endpoints = "%s"
        pekko.persistence.journal.plugin = cairn.journal
        pekko.persistence.snapshot-store.plugin = cairn.snapshot
        pekko.loglevel = WARNING
        """;
    system = ActorSystem.create("features", ConfigFactory.parseString(config.formatted(endpoints)));
    queries =
        PersistenceQuery.get(system)
            .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
    carts = new ActorRef[journals];
  }

  static void main(String[] arguments) {
    new Random(1).nextBytes(STATE);
    Features features = new Features(arguments[0], Integer.parseInt(arguments[1]));
    try {
      for (String line; (line = IO.readln()) != null; ) {
        IO.println(features.run(line.split(" ")));
      }
    } finally {
      features.system.terminate();
    }
  }

  private long run(String[] step) {
    return switch (step[0]) {
      case "Connect" -> ask(1, _ -> start("Unused"), "events");
      case "List" -> count(queries.currentPersistenceIds());
      case "Recover" -> ask(carts.length, n -> carts[n] = start("Cart|" + n), "events");
      case "Tag" -> count(queries.currentEventsByTag("tag-0", Offset.noOffset()));
      case "All" -> count(queries.currentEventsBySlices("Cart", 0, 1023, Offset.noOffset()));
      case "Save" -> ask(carts.length, n -> carts[n], "save");
      case "Load" -> ask(carts.length, n -> start("Cart|" + n), "snapshots");
      case "Delete" -> ask(carts.length, n -> carts[n], Long.valueOf(step[1]));
      case "Long" -> ask(1, _ -> start("Long"), "events");
      default -> throw new IllegalArgumentException("There is no step " + step[0]);
    };
  }

  private ActorRef start(String id) {
    return system.actorOf(Props.create(Cart.class, () -> new Cart(id)));
  }

  private long ask(int actors, IntFunction<ActorRef> actor, Object message) {
    return sum(
        Source.range(0, actors - 1)
            .mapAsyncUnordered(
                IN_FLIGHT, n -> Patterns.ask(actor.apply(n), message, Duration.ofMinutes(2)))
            .map(Long.class::cast));
  }

  private long count(Source<?, ?> items) {
    return sum(items.map(_ -> 1L));
  }

  private long sum(Source<Long, ?> counts) {
    return counts.runWith(Sink.fold(0L, Long::sum), system).toCompletableFuture().join();
  }

  private static final class Cart extends AbstractPersistentActor {
    private final String id;
    private long events;
    private long snapshots;
    private ActorRef asker;

    Cart(String id) {
      this.id = id;
    }

    @Override
    public String persistenceId() {
      return id;
    }

    @Override
    public Receive createReceiveRecover() {
      return receiveBuilder()
          .match(byte[].class, _ -> events++)
          .match(
              SnapshotOffer.class,
              offer -> snapshots += ((byte[]) offer.snapshot()).length == STATE.length ? 1 : 0)
          .build();
    }

    @Override
    public Receive createReceive() {
      return receiveBuilder()
          .matchEquals("events", _ -> getSender().tell(events, getSelf()))
          .matchEquals("snapshots", _ -> getSender().tell(snapshots, getSelf()))
          .matchEquals("save", _ -> begin(() -> saveSnapshot(STATE)))
          .match(Long.class, to -> begin(() -> deleteMessages(to)))
          .match(SaveSnapshotSuccess.class, _ -> asker.tell(1L, getSelf()))
          .match(DeleteMessagesSuccess.class, _ -> asker.tell(1L, getSelf()))
          .build();
    }

    private void begin(Runnable request) {
      asker = getSender();
      request.run();
    }
  }
}
