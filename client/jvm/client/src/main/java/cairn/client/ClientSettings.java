package cairn.client;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The immutable settings of a {@link CairnClient}. */
public final class ClientSettings {
  private static final Pattern ENDPOINT =
      Pattern.compile("(?:http://)?((?:[\\w.-]+|\\[[\\p{XDigit}:.]+\\]):(\\d{1,5}))/?");
  private static final Duration TIMEOUT_DEFAULT = Duration.ofSeconds(15);
  private static final Duration TIMEOUT_MIN = Duration.ofMillis(100);
  private static final Duration TIMEOUT_MAX = Duration.ofDays(1);

  private final List<String> endpoints;
  private final Duration timeout;

  private ClientSettings(List<String> endpoints, Duration timeout) {
    this.endpoints = endpoints;
    this.timeout = timeout;
  }

  /**
   * Default settings for the given client addresses of nodes or load balancers.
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
    return new ClientSettings(addresses, TIMEOUT_DEFAULT);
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
    return new ClientSettings(endpoints, timeout);
  }

  /** The addresses, each as {@code host:port}. */
  public List<String> endpoints() {
    return endpoints;
  }

  /** The total time for one call, including its retries. */
  public Duration timeout() {
    return timeout;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof ClientSettings that
        && endpoints.equals(that.endpoints)
        && timeout.equals(that.timeout);
  }

  @Override
  public int hashCode() {
    return Objects.hash(endpoints, timeout);
  }
}
