package cairn.pekko;

import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.Log;
import cairn.testing.Eventually;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.cluster.sharding.typed.javadsl.ClusterSharding;
import org.apache.pekko.cluster.sharding.typed.javadsl.Entity;
import org.apache.pekko.cluster.sharding.typed.javadsl.EntityTypeKey;
import org.apache.pekko.cluster.typed.Cluster;
import org.apache.pekko.cluster.typed.Join;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ShardingTest {
  private static final EntityTypeKey<Log.Append> KEY =
      EntityTypeKey.create(Log.Append.class, "log");
  private static final Set<String> ENTITIES = Set.of("a", "b", "c", "d", "e");

  @RegisterExtension static final Fixture fixture = new Fixture("");

  private final Set<String> started = ConcurrentHashMap.newKeySet();

  private ActorTestKit startNode() {
    ActorTestKit kit =
        fixture.newKit(
            """
            pekko.actor.provider = cluster
            pekko.remote.artery.canonical { hostname = 127.0.0.1, port = 0 }
            pekko.cluster.jmx.enabled = off
            pekko.cluster.sharding { remember-entities = on, remember-entities-store = eventsourced }
            """);
    Cluster cluster = Cluster.get(kit.system());
    cluster.manager().tell(Join.create(cluster.selfMember().address()));
    ClusterSharding.get(kit.system())
        .init(
            Entity.of(
                KEY,
                entity -> {
                  started.add(entity.getEntityId());
                  return new Log("log|" + entity.getEntityId());
                }));
    return kit;
  }

  private static String append(ActorTestKit kit, String id, String event) {
    return await(
        ClusterSharding.get(kit.system())
            .entityRefFor(KEY, id)
            .<String>ask(replyTo -> new Log.Append(List.of(event), replyTo), Eventually.DEADLINE));
  }

  @Test
  void rememberedEntitiesStartByThemselvesInANewCluster() {
    ActorTestKit first = startNode();
    try {
      ENTITIES.forEach(id -> assertEquals(id, append(first, id, id)));
    } finally {
      first.shutdownTestKit();
    }
    started.clear();

    ActorTestKit second = startNode();
    try {
      Eventually.holds("the entities start without a message", () -> started.equals(ENTITIES));
      ENTITIES.forEach(id -> assertEquals(id + "!", append(second, id, "!")));
    } finally {
      second.shutdownTestKit();
    }

    // The grants that the manual lists.
    List<String> ids =
        fixture.all(
            PersistenceQuery.get(fixture.system())
                .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER)
                .currentPersistenceIds());
    assertTrue(ids.stream().allMatch(id -> id.matches("(log\\||/sharding/).*")), ids.toString());
  }
}
