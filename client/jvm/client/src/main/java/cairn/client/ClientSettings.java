package cairn.client;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The immutable settings of a {@link CairnClient}. */
public final class ClientSettings {
  private static final Pattern ENDPOINT =
      Pattern.compile("(?:https?://)?((?:[\\w.-]+|\\[[\\p{XDigit}:.]+\\]):(\\d{1,5}))/?");
  private static final Duration TIMEOUT_DEFAULT = Duration.ofSeconds(15);
  private static final Duration TIMEOUT_MIN = Duration.ofMillis(100);
  private static final Duration TIMEOUT_MAX = Duration.ofDays(1);

  private record Values(
      List<String> endpoints,
      Duration timeout,
      TlsSettings tls,
      String token,
      Path tokenFile,
      boolean plaintextToken) {}

  private final Values values;

  private ClientSettings(Values values) {
    this.values = values;
  }

  /**
   * Default settings for the given client addresses of nodes or load balancers. An address that
   * starts with {@code https://} turns on TLS for all.
   *
   * @throws IllegalArgumentException if there is no address, or one is not {@code host:port}
   */
  public static ClientSettings of(List<String> endpoints) {
    List<String> addresses =
        endpoints.stream()
            .map(String::strip)
            .filter(text -> !text.isEmpty())
            .map(ClientSettings::address)
            .distinct()
            .toList();
    if (addresses.isEmpty()) {
      throw new IllegalArgumentException(
          "no endpoint is set; name at least one node, as in \"127.0.0.1:7101\"");
    }
    boolean tls = endpoints.stream().anyMatch(text -> text.strip().startsWith("https://"));
    return new ClientSettings(
        new Values(
            addresses, TIMEOUT_DEFAULT, tls ? TlsSettings.defaults() : null, null, null, false));
  }

  private static String address(String endpoint) {
    Matcher matcher = ENDPOINT.matcher(endpoint);
    int port = matcher.matches() ? Integer.parseInt(matcher.group(2)) : 0;
    if (port < 1 || port > 65535) {
      throw new IllegalArgumentException(
          "\"" + endpoint + "\" is not an endpoint; write host:port, as in \"127.0.0.1:7101\"");
    }
    return matcher.group(1);
  }

  /**
   * Sets the total time for one call, including its retries. The default is 15 s.
   *
   * @throws IllegalArgumentException if it is below 100 ms or above one day
   */
  public ClientSettings withTimeout(Duration timeout) {
    if (timeout.compareTo(TIMEOUT_MIN) < 0 || timeout.compareTo(TIMEOUT_MAX) > 0) {
      throw new IllegalArgumentException(
          "the timeout must be between 100 ms and one day, as in 15s");
    }
    return new ClientSettings(
        new Values(
            values.endpoints,
            timeout,
            values.tls,
            values.token,
            values.tokenFile,
            values.plaintextToken));
  }

  /** Connects with TLS. */
  public ClientSettings withTls(TlsSettings tls) {
    return new ClientSettings(
        new Values(
            values.endpoints,
            values.timeout,
            Objects.requireNonNull(tls),
            values.token,
            values.tokenFile,
            values.plaintextToken));
  }

  /**
   * Sends a fixed bearer token, in place of a token file.
   *
   * @throws IllegalArgumentException if the text cannot be a token
   */
  public ClientSettings withToken(String token) {
    return new ClientSettings(
        new Values(
            values.endpoints,
            values.timeout,
            values.tls,
            Credentials.checkToken(token, "the value"),
            null,
            values.plaintextToken));
  }

  /**
   * Sends the bearer token in this file, in place of a fixed token. The file is read again when it
   * changes.
   */
  public ClientSettings withTokenFile(Path tokenFile) {
    return new ClientSettings(
        new Values(
            values.endpoints,
            values.timeout,
            values.tls,
            null,
            Objects.requireNonNull(tokenFile),
            values.plaintextToken));
  }

  /** Allows a token without TLS, where anyone on the network path can read it. */
  public ClientSettings withPlaintextTokenAllowed(boolean allowed) {
    return new ClientSettings(
        new Values(
            values.endpoints, values.timeout, values.tls, values.token, values.tokenFile, allowed));
  }

  /** The addresses, each as {@code host:port}. */
  public List<String> endpoints() {
    return values.endpoints;
  }

  /** The total time for one call, including its retries. */
  public Duration timeout() {
    return values.timeout;
  }

  Optional<TlsSettings> tls() {
    return Optional.ofNullable(values.tls);
  }

  Optional<String> token() {
    return Optional.ofNullable(values.token);
  }

  Optional<Path> tokenFile() {
    return Optional.ofNullable(values.tokenFile);
  }

  /**
   * Checks that the files are valid and that no token would travel in plain text by accident.
   *
   * @throws IllegalArgumentException with the file or setting at fault
   */
  public ClientSettings checked() {
    if (Credentials.read(this).checked().token().isPresent()
        && values.tls == null
        && !values.plaintextToken) {
      throw new IllegalArgumentException(
          "a token needs TLS; turn TLS on, or allow plaintext tokens");
    }
    if (values.tls != null && values.tls.serverName().isEmpty()) {
      for (String endpoint : values.endpoints) {
        if (endpoint.contains("_")) {
          throw new IllegalArgumentException(
              "Java cannot verify a certificate for "
                  + endpoint
                  + ", because of the underscore; set a TLS server name without one");
        }
      }
    }
    return this;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof ClientSettings that && values.equals(that.values);
  }

  @Override
  public int hashCode() {
    return values.hashCode();
  }
}
