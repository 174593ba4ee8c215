package cairn.pekko.jdbc;

import static org.junit.jupiter.api.Assertions.assertEquals;

import cairn.pekko.support.Fixture;
import cairn.testing.Eventually;
import cairn.testing.TestCluster;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigFactory;
import java.io.IOException;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.actor.typed.javadsl.Behaviors;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/**
 * Measures the same typed actors on Cairn and on the JDBC plugin, in alternating rounds, and prints
 * the figures.
 */
@Tag("manual")
class ComparisonTest {
  private static final int ACTORS = 1000;
  private static final int EVENTS_PER_ACTOR = 100;

  /** On two cores, the JIT compiler takes a large part of the CPU time for this long. */
  private static final int WARM_UP_ROUNDS = 8;

  private static final int ROUNDS = 5;
  private static final String EVENT = "x".repeat(256);

  /** Shows what the actors alone cost. */
  private static final Config IN_MEMORY =
      ConfigFactory.parseString(
          """
          pekko.persistence.journal.plugin = pekko.persistence.journal.inmem
          pekko.persistence.snapshot-store.plugin = ""
          """);

  /** Asks for events to be persisted, one at a time, until there are {@code count}. */
  private record Fill(int count, CompletableFuture<Integer> done) {}

  private static final class Counter extends EventSourcedBehavior<Fill, String, Integer> {
    private final ActorRef<Fill> self;

    Counter(String id, ActorRef<Fill> self) {
      super(PersistenceId.ofUniqueId(id));
      this.self = self;
    }

    @Override
    public Integer emptyState() {
      return 0;
    }

    @Override
    public CommandHandler<Fill, String, Integer> commandHandler() {
      return (count, fill) ->
          count < fill.count
              ? Effect().persist(EVENT).thenRun(() -> self.tell(fill))
              : Effect().none().thenRun(() -> fill.done.complete(count));
    }

    @Override
    public EventHandler<Integer, String> eventHandler() {
      return (count, _) -> count + 1;
    }
  }

  @Test
  @Timeout(900)
  void persistAndRecover() throws IOException {
    try (TestCluster cluster = TestCluster.start(1);
        Postgres postgres = new Postgres(2)) {
      Config config = Fixture.config(cluster);
      List<ActorTestKit> kits =
          List.of(
              ActorTestKit.create("cairn", config),
              ActorTestKit.create("jdbc", postgres.config().withFallback(config)),
              ActorTestKit.create("inmem", IN_MEMORY.withFallback(config)));
      try {
        for (int round = 1 - WARM_UP_ROUNDS; round <= ROUNDS; round++) {
          for (ActorTestKit kit : kits) {
            double persistSeconds = run(kit, round, EVENTS_PER_ACTOR);
            double recoverSeconds = run(kit, round, 0);
            System.out.printf(
                "%-7s %-5s persists %,7.0f events/s, recovers %,d actors in %.2f s%n",
                round > 0 ? "round " + round : "warm-up",
                kit.system().name(),
                ACTORS * EVENTS_PER_ACTOR / persistSeconds,
                ACTORS,
                recoverSeconds);
          }
        }
      } finally {
        kits.forEach(ActorTestKit::shutdownTestKit);
      }
    }
  }

  /**
   * Starts the round's actors, has each persist up to {@code count} events, and stops them. Returns
   * the seconds.
   */
  private static double run(ActorTestKit kit, int round, int count) {
    long started = System.nanoTime();
    List<CompletableFuture<Integer>> counts =
        IntStream.range(0, ACTORS).mapToObj(_ -> new CompletableFuture<Integer>()).toList();
    ActorRef<Void> parent =
        kit.spawn(
            Behaviors.setup(context -> {
              for (int n = 0; n < ACTORS; n++) {
                String id = "counter|" + round + "-" + n * 7919;
                context
                    .<Fill>spawnAnonymous(Behaviors.setup(own -> new Counter(id, own.getSelf())))
                    .tell(new Fill(count, counts.get(n)));
              }
              return Behaviors.empty();
            }));
    counts.forEach(done -> assertEquals(EVENTS_PER_ACTOR, Eventually.await(done)));
    double seconds = (System.nanoTime() - started) / 1e9;
    kit.stop(parent);
    return seconds;
  }
}
