package cairn.pekko.support;

import cairn.testing.Eventually;
import cairn.testing.TestCluster;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigFactory;
import java.util.List;
import java.util.Map;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.actor.typed.ActorSystem;
import org.apache.pekko.stream.javadsl.Sink;
import org.apache.pekko.stream.javadsl.Source;
import org.junit.jupiter.api.extension.AfterAllCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/** A new cluster for one test class, and an actor system that uses it. */
public final class Fixture implements BeforeAllCallback, AfterAllCallback {
  private final String overrides;
  private TestCluster cluster;
  private ActorTestKit kit;

  public Fixture(String overrides) {
    this.overrides = overrides;
  }

  /** What a user would configure, and timeouts for a busy machine. */
  public static Config config(TestCluster cluster) {
    return ConfigFactory.parseMap(Map.of("cairn.client.endpoints", cluster.endpoints()))
        .withFallback(
            ConfigFactory.parseString(
                """
                pekko.persistence.journal.plugin = cairn.journal
                pekko.persistence.snapshot-store.plugin = cairn.snapshot
                pekko.persistence.state.plugin = cairn.state
                cairn.client.timeout = 40s
                pekko.loglevel = WARNING
                pekko.test.single-expect-default = 60s
                pekko.actor.testkit.typed.single-expect-default = 60s
                pekko.actor.testkit.typed.default-timeout = 60s
                """));
  }

  @Override
  public void beforeAll(ExtensionContext context) {
    cluster = TestCluster.start();
    kit = newKit(overrides);
  }

  @Override
  public void afterAll(ExtensionContext context) {
    kit.shutdownTestKit();
    cluster.close();
  }

  /** Another actor system on the same cluster, which the caller shuts down. */
  public ActorTestKit newKit(String overrides) {
    return ActorTestKit.create(
        "test",
        ConfigFactory.load(ConfigFactory.parseString(overrides).withFallback(config(cluster))));
  }

  public TestCluster cluster() {
    return cluster;
  }

  public ActorTestKit kit() {
    return kit;
  }

  public ActorSystem<Void> system() {
    return kit.system();
  }

  public <T> List<T> all(Source<T, ?> source) {
    return Eventually.await(source.runWith(Sink.seq(), system()));
  }

  public <T> Throwable failureOf(Source<T, ?> source) {
    return Eventually.awaitFailure(source.runWith(Sink.ignore(), system()));
  }
}
