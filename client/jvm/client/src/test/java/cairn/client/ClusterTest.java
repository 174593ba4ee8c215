package cairn.client;

import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import cairn.api.v1.ReadResponse;
import cairn.api.v1.Reason;
import cairn.api.v1.SnapshotCriteria;
import cairn.api.v1.SnapshotHeader;
import cairn.api.v1.WriteRequest;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.testing.Eventually;
import cairn.testing.TestCluster;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.CompletionStage;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

class ClusterTest {
  private static TestCluster cluster;
  private static CairnClient client;

  @BeforeAll
  static void start() {
    cluster = TestCluster.start();
    client = connect(cluster.endpoints());
  }

  @AfterAll
  static void stop() {
    client.close();
    cluster.close();
  }

  private static CairnClient connect(List<String> endpoints) {
    return CairnClient.create(ClientSettings.of(endpoints).withTimeout(Duration.ofSeconds(40)));
  }

  @Test
  void anyOneEndpointServesEveryShard() {
    for (String endpoint : cluster.endpoints()) {
      try (CairnClient one = connect(List.of(endpoint))) {
        IntStream.range(0, 40)
            .mapToObj(n -> one.write(Requests.write(n + endpoint, 1, 8)))
            .toList()
            .forEach(Eventually::await);
        assertEquals(1, await(one.highest(39 + endpoint)).getHighest());
      }
    }
  }

  @Test
  void moreWritersThanOnePipelineAdmitsAreAllServed() {
    List<? extends CompletionStage<?>> writes =
        IntStream.range(0, 10_000)
            .mapToObj(n -> client.write(Requests.write("many-" + n, 1, 8)))
            .toList();
    writes.forEach(Eventually::await);
    assertEquals(1, await(client.highest("many-9999")).getHighest());
  }

  @Test
  void largestEventThatPassesTheLimitsIsReadBack() {
    int bytes = Limits.ATOMIC_WRITE_BYTES_MAX - 17;
    assertThrows(
        IllegalArgumentException.class, () -> Limits.check(Requests.atomicWrite(1, bytes + 1)));
    WriteRequest write = Requests.write("large", 1, bytes);
    Limits.check(write.getAtomicWrites(0));
    await(client.write(write));
    assertEquals(
        bytes,
        await(client.readLast("large")).orElseThrow().getEvent().getPayload().getData().size());
  }

  @Test
  void snapshotsOfSeveralChunksAndOfNoneRoundTrip() {
    SnapshotCriteria any =
        SnapshotCriteria.newBuilder()
            .setSequenceNumberMax(Long.MAX_VALUE)
            .setTimestampMax(Long.MAX_VALUE)
            .build();
    for (int size : new int[] {0, 1 << 20, (10 << 20) + 1}) {
      byte[] bytes = new byte[size];
      new Random(size).nextBytes(bytes);
      await(
          client.saveSnapshot(
              SnapshotHeader.newBuilder().setPersistenceId("snapshots").build(),
              ByteString.copyFrom(bytes)));
      assertEquals(
          ByteString.copyFrom(bytes),
          await(client.loadSnapshot("snapshots", any)).orElseThrow().data());
    }
  }

  @Test
  void closedCursorEndsItsPendingCall() {
    var cursor = client.follow("quiet", 1);
    await(cursor.next());
    var pending = cursor.next();
    cursor.close();
    await(pending);
    assertEquals(Optional.empty(), await(cursor.next()));
  }

  @Test
  void invalidRequestFailsWithTheReasonOfTheNode() {
    Cursor<ReadResponse> cursor = client.read(" ", 1, 2, 3);
    assertEquals(
        Reason.REASON_INVALID,
        assertInstanceOf(CairnException.class, awaitFailure(cursor.next())).reason());
  }

  @Test
  void writeFailsOverFromANodeThatHangs() {
    await(client.write(Requests.write("hanging", 1, 8)));
    // The client leaves an endpoint only when it fails, so this suspends the one in use at least
    // once.
    for (int node = 1; node <= 3; node++) {
      cluster.suspend(node, true);
      try {
        await(client.write(Requests.write("hanging", node + 1, 8)));
      } finally {
        cluster.suspend(node, false);
      }
      cluster.restartStoppedNodes();
    }
    assertEquals(4, await(client.highest("hanging")).getHighest());
  }

  @Test
  void clientStaysWithTheClusterThatItMetFirst() {
    try (TestCluster other = TestCluster.start();
        CairnClient mixed =
            CairnClient.create(
                ClientSettings.of(
                        List.of(cluster.endpoints().getFirst(), other.endpoints().getFirst()))
                    .withTimeout(Duration.ofSeconds(5)))) {
      boolean metOther =
          !await(mixed.status()).getClusterId().equals(await(client.status()).getClusterId());
      TestCluster first = metOther ? other : cluster;
      first.kill(1);
      assertEquals(
          CairnException.class,
          awaitFailure(mixed.write(Requests.write("stray", 1, 8))).getClass());
      first.restartStoppedNodes();
    }
  }
}
