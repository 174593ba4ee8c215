package cairn.client;

import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.NetworkInterface;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** The names come from {@code src/test/hosts}. */
class AddressTest {
  @ParameterizedTest
  @CsvSource({"cairn_1, 127.0.0.1", "[::ffff:127.0.0.1], 127.0.0.1", "[::1], ::1"})
  void everyAcceptedFormOfAHostConnects(String host, String address) throws IOException {
    assumeTrue(NetworkInterface.getByInetAddress(InetAddress.getByName(address)) != null);
    try (ScriptedNode node = new ScriptedNode(address);
        CairnClient client =
            CairnClient.create(ClientSettings.of(List.of(host + ":" + node.port())))) {
      assertEquals("scripted", await(client.status()).getClusterId());
    }
  }

  @Test
  void clientMovesToTheOnlyLeaderIfThatIsAnEndpoint() throws IOException {
    try (ScriptedNode leader = new ScriptedNode();
        ScriptedNode follower = new ScriptedNode()) {
      leader.leader = follower.leader = leader.endpoint();
      ClientSettings settings = ClientSettings.of(List.of(leader.endpoint(), follower.endpoint()));
      // Each client starts with a random endpoint.
      for (int round = 0; round < 10; round++) {
        try (CairnClient client = CairnClient.create(settings)) {
          await(client.status());
          assertEquals(leader.port(), await(client.status()).getNodeId());
        }
      }
    }
  }

  @Test
  void unknownHostIsNamed() {
    ClientSettings settings = ClientSettings.of(List.of("cairn_2:7101"));
    try (CairnClient client = CairnClient.create(settings.withTimeout(Duration.ofSeconds(1)))) {
      String message = awaitFailure(client.status()).getMessage();
      assertTrue(message.contains("last error from cairn_2:7101"), message);
    }
  }

  @Test
  void tlsNeedsAServerNameForAHostWithAnUnderscore() {
    ClientSettings settings = ClientSettings.of(List.of("https://cairn_1:7101"));
    String message = assertThrows(IllegalArgumentException.class, settings::checked).getMessage();
    assertTrue(message.contains("server name"), message);
  }
}
