package cairn.pekko.internal;

import cairn.client.CairnClient;
import cairn.client.ClientSettings;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.pekko.actor.AbstractExtensionId;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.actor.Extension;

/**
 * The clients of one actor system. They outlive restarts of the plugins, and close when the system
 * terminates.
 */
public final class Clients implements Extension {
  private static final AbstractExtensionId<Clients> ID =
      new AbstractExtensionId<>() {
        @Override
        public Clients createExtension(ExtendedActorSystem system) {
          Clients clients = new Clients();
          system.registerOnTermination(
              () -> clients.bySettings.values().forEach(CairnClient::close));
          return clients;
        }
      };

  private final Map<ClientSettings, CairnClient> bySettings = new ConcurrentHashMap<>();

  private Clients() {}

  /** The client for the plugin with the given section. */
  public static CairnClient get(ActorSystem system, Settings plugin) {
    return ID.get(system)
        .bySettings
        .computeIfAbsent(
            ClientConfig.read(system, plugin),
            settings -> CairnClient.create(settings, system.getDispatcher()));
  }
}
