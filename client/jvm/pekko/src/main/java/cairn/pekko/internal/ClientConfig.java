package cairn.pekko.internal;

import cairn.client.ClientSettings;
import cairn.client.TlsSettings;
import com.typesafe.config.Config;
import com.typesafe.config.ConfigValueType;
import java.nio.file.Path;
import java.util.List;
import java.util.function.BiFunction;
import java.util.function.Supplier;
import org.apache.pekko.actor.ActorSystem;

/**
 * Reads the settings of one plugin's client: its own {@code client} section over {@code
 * cairn.client}.
 */
final class ClientConfig {
  private static final List<String> KEYS =
      List.of(
          "endpoints",
          "timeout",
          "tls.enabled",
          "tls.ca-file",
          "tls.cert-file",
          "tls.key-file",
          "tls.server-name",
          "token",
          "token-file",
          "allow-plaintext-token");

  private final Settings shared;
  private final Settings own;
  private ClientSettings settings;
  private TlsSettings tls = TlsSettings.defaults();

  private ClientConfig(Settings shared, Settings own) {
    this.shared = shared;
    this.own = own;
  }

  static ClientSettings read(ActorSystem system, Settings plugin) {
    Settings shared = Settings.of(system, "cairn.client");
    Config config = plugin.config();
    Settings own =
        config.hasPath("client")
            ? new Settings(plugin.read("client", config::getConfig), plugin.path() + ".client")
            : shared;
    refuseUnknownKeys(shared);
    refuseUnknownKeys(own);
    return new ClientConfig(shared, own).build();
  }

  /** Applies one key at a time, so that an error names the key that caused it. */
  private ClientSettings build() {
    apply("endpoints", () -> ClientSettings.of(value("endpoints", ClientConfig::list)));
    apply("timeout", () -> settings.withTimeout(value("timeout", Config::getDuration)));
    settings =
        settings.withPlaintextTokenAllowed(value("allow-plaintext-token", Config::getBoolean));
    if (value("tls.enabled", Config::getBoolean)) {
      settings = settings.withTls(tls);
    }
    if (isSet("tls.cert-file") != isSet("tls.key-file")) {
      String missing = isSet("tls.cert-file") ? "tls.key-file" : "tls.cert-file";
      throw sectionOf(missing)
          .invalid(missing, "mutual TLS needs both tls.cert-file and tls.key-file");
    }
    applyTls("tls.ca-file", () -> tls.withCaFile(path("tls.ca-file")));
    applyTls("tls.cert-file", () -> tls.withIdentity(path("tls.cert-file"), path("tls.key-file")));
    applyTls("tls.server-name", () -> tls.withServerName(text("tls.server-name")));
    // A plugin's own token must win over a shared file, which may be meant for another cluster.
    boolean ownToken = own.config().hasPath("token") && !own.config().hasPath("token-file");
    if (isSet("token-file") && !ownToken) {
      apply("token-file", () -> settings.withTokenFile(path("token-file")));
    } else if (isSet("token")) {
      apply("token", () -> settings.withToken(text("token")));
    }
    return settings;
  }

  private void apply(String key, Supplier<ClientSettings> change) {
    settings = sectionOf(key).read(key, _ -> change.get().checked());
  }

  private void applyTls(String key, Supplier<TlsSettings> change) {
    if (isSet(key)) {
      apply(
          key,
          () -> {
            tls = change.get();
            return settings.withTls(tls);
          });
    }
  }

  private Settings sectionOf(String key) {
    return own.config().hasPath(key) ? own : shared;
  }

  private <T> T value(String key, BiFunction<Config, String, T> getter) {
    Settings section = sectionOf(key);
    return section.read(key, _ -> getter.apply(section.config(), key));
  }

  private String text(String key) {
    return value(key, Config::getString);
  }

  private boolean isSet(String key) {
    return !text(key).isEmpty();
  }

  private Path path(String key) {
    return Path.of(text(key));
  }

  private static List<String> list(Config config, String key) {
    List<String> items =
        config.getValue(key).valueType() == ConfigValueType.STRING
            ? List.of(config.getString(key))
            : config.getStringList(key);
    return List.of(String.join(",", items).split(","));
  }

  private static void refuseUnknownKeys(Settings section) {
    for (var entry : section.config().entrySet()) {
      if (!KEYS.contains(entry.getKey())) {
        throw section.invalid(
            entry.getKey(), "there is no such key; the keys are " + String.join(", ", KEYS));
      }
    }
  }
}
