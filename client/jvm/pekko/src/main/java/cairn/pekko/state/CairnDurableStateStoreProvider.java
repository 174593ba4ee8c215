package cairn.pekko.state;

import com.typesafe.config.Config;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.persistence.state.DurableStateStoreProvider;

/** The durable state plugin, {@code cairn.state}. */
public final class CairnDurableStateStoreProvider implements DurableStateStoreProvider {
  private final cairn.pekko.state.javadsl.CairnDurableStateStore<Object> java;

  /** Called by Pekko. */
  public CairnDurableStateStoreProvider(ExtendedActorSystem system, Config config, String path) {
    java = new cairn.pekko.state.javadsl.CairnDurableStateStore<>(system, config, path);
  }

  @Override
  public cairn.pekko.state.scaladsl.CairnDurableStateStore<Object> scaladslDurableStateStore() {
    return new cairn.pekko.state.scaladsl.CairnDurableStateStore<>(java);
  }

  @Override
  public cairn.pekko.state.javadsl.CairnDurableStateStore<Object> javadslDurableStateStore() {
    return java;
  }
}
