package cairn.client;

import static cairn.testing.Eventually.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.FollowResponse;
import cairn.testing.Eventually;
import cairn.testing.TcpProxy;
import cairn.testing.TestCluster;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** A client with one address, behind which its first connection meets a useless node. */
class LoadBalancerTest {
  private static TestCluster cluster;

  @BeforeAll
  static void start() {
    cluster = TestCluster.start();
  }

  @AfterAll
  static void stop() {
    cluster.close();
  }

  private static CairnClient connect(TcpProxy proxy) {
    return CairnClient.create(
        ClientSettings.of(List.of(proxy.endpoint())).withTimeout(Duration.ofSeconds(40)));
  }

  @Test
  void clientLeavesANodeThatIsCutOffFromItsPeers() {
    cluster.cutOff(1);
    try (TcpProxy proxy = new TcpProxy(cluster.endpoints());
        CairnClient client = connect(proxy)) {
      assertEquals(1, await(client.status()).getNodeId());
      assertEquals(1, await(client.write(Requests.write("cut-off", 1, 8))).getHighest());
      assertTrue(await(client.readLast("cut-off")).isPresent());
    } finally {
      cluster.kill(1);
      cluster.restartStoppedNodes();
    }
  }

  @Test
  void writesAndLiveStreamsLeaveANodeThatFallsSilent() {
    try (TcpProxy proxy = new TcpProxy(cluster.endpoints());
        CairnClient client = connect(proxy);
        Cursor<FollowResponse> events = client.follow("silent", 1)) {
      await(events.next());
      int node = (int) await(client.status()).getNodeId();
      cluster.suspend(node, true);
      try {
        assertEquals(1, await(client.write(Requests.write("silent", 1, 8))).getHighest());
        Eventually.holds(
            "the stream resumes", () -> await(events.next()).orElseThrow().getEventsCount() == 1);
      } finally {
        cluster.suspend(node, false);
      }
    }
  }

  @Test
  void clientLeavesANodeThatHasNotJoined() throws IOException {
    try (ScriptedNode joining = new ScriptedNode();
        TcpProxy proxy = new TcpProxy(List.of(joining.endpoint(), cluster.endpoints().get(1)));
        CairnClient client = connect(proxy)) {
      joining.hasJoined = false;
      assertEquals(1, await(client.write(Requests.write("joining", 1, 8))).getHighest());
      assertTrue(proxy.connections() > 1);
    }
  }
}
