package cairn.pekko.internal;

import cairn.client.ClientSettings;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigException;
import com.typesafe.config.ConfigValueType;
import java.util.List;
import java.util.function.Function;
import org.apache.pekko.ConfigurationException;
import org.apache.pekko.actor.ActorSystem;

/** One section of the configuration. Every error names the full key. */
public record Settings(Config config, String path) {
  private static final List<String> CLIENT_KEYS = List.of("endpoints", "timeout");

  public static Settings of(ActorSystem system, String path) {
    return new Settings(system.settings().config().getConfig(path), path);
  }

  /**
   * Reads a key with {@code reader}, which may refuse the value with an {@link
   * IllegalArgumentException}.
   */
  public <T> T read(String key, Function<String, T> reader) {
    try {
      return reader.apply(key);
    } catch (ConfigException | IllegalArgumentException invalid) {
      throw invalid(key, invalid.getMessage());
    }
  }

  public int integer(String key, int min) {
    int value = read(key, config::getInt);
    if (value < min) {
      throw invalid(key, "it must be at least " + min);
    }
    return value;
  }

  /**
   * The settings of this plugin's client: its own {@code client} section over {@code cairn.client}.
   */
  ClientSettings client(ActorSystem system) {
    Settings shared = of(system, "cairn.client");
    Settings own =
        config.hasPath("client")
            ? new Settings(read("client", config::getConfig), path + ".client")
            : shared;
    shared.refuseUnknownKeys();
    own.refuseUnknownKeys();
    Settings endpoints = own.config.hasPath("endpoints") ? own : shared;
    Settings timeout = own.config.hasPath("timeout") ? own : shared;
    ClientSettings settings =
        endpoints.read("endpoints", key -> ClientSettings.of(endpoints.list(key)));
    return timeout.read("timeout", key -> settings.withTimeout(timeout.config.getDuration(key)));
  }

  private void refuseUnknownKeys() {
    for (String key : config.root().keySet()) {
      if (!CLIENT_KEYS.contains(key)) {
        throw invalid(key, "there is no such key; the keys are " + String.join(", ", CLIENT_KEYS));
      }
    }
  }

  private List<String> list(String key) {
    List<String> items =
        config.getValue(key).valueType() == ConfigValueType.STRING
            ? List.of(config.getString(key))
            : config.getStringList(key);
    return List.of(String.join(",", items).split(","));
  }

  private ConfigurationException invalid(String key, String reason) {
    return new ConfigurationException("Invalid setting " + path + "." + key + ": " + reason);
  }
}
