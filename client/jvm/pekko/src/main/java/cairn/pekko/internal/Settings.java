package cairn.pekko.internal;

import com.typesafe.config.Config;
import com.typesafe.config.ConfigException;
import java.util.function.Function;
import org.apache.pekko.ConfigurationException;
import org.apache.pekko.actor.ActorSystem;

/** One section of the configuration. Every error names the full key. */
public record Settings(Config config, String path) {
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

  ConfigurationException invalid(String key, String reason) {
    return new ConfigurationException("Invalid setting " + path + "." + key + ": " + reason);
  }
}
