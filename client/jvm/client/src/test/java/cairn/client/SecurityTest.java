package cairn.client;

import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static java.nio.file.StandardCopyOption.ATOMIC_MOVE;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.Reason;
import cairn.testing.Eventually;
import cairn.testing.Processes;
import cairn.testing.TestCluster;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** A cluster that requires TLS, with principals that have a certificate or a token. */
class SecurityTest {
  @TempDir static Path dir;

  private static TestCluster cluster;
  private static ClientSettings plain;
  private static TlsSettings trusting;

  @BeforeAll
  static void start() throws Exception {
    cluster = TestCluster.start();
    plain = ClientSettings.of(cluster.endpoints()).withTimeout(Eventually.DEADLINE.dividedBy(2));
    for (String ca : new String[] {"ours", "foreign"}) {
      cluster.run("certs", "ca", "--dir", dir.resolve(ca).toString());
      cluster.run("certs", "client", "orders", "--dir", dir.resolve(ca).toString());
    }
    cluster.run(
        "certs",
        "node",
        "node",
        "--host",
        "127.0.0.1,cairn.test",
        "--dir",
        dir.resolve("ours").toString());
    cluster.run("certs", "client", "carts", "--dir", dir.resolve("ours").toString());
    trusting = TlsSettings.defaults().withCaFile(dir.resolve("ours/ca.crt"));
    assertRefused(plain.withTls(trusting), "does not use TLS");

    writePolicy("first");
    cluster.restartWith(
        Map.of(
            "CAIRN_TLS__CERT_FILE", dir + "/ours/node.crt",
            "CAIRN_TLS__KEY_FILE", dir + "/ours/node.key",
            "CAIRN_TLS__CLIENT_CA_FILE", dir + "/ours/ca.crt",
            "CAIRN_AUTH__FILE", dir + "/auth.toml",
            "CAIRN_CLUSTER__SECRET", "a secret of the test cluster, long enough"));
  }

  @AfterAll
  static void stop() {
    cluster.close();
  }

  private static void writePolicy(String... rotatingTokens) throws Exception {
    StringBuilder hashes = new StringBuilder(hash("fixed"));
    for (String token : rotatingTokens) {
      hashes.append(", ").append(hash(token));
    }
    replace(
        "auth.toml",
        """
        [principals.orders]
        certificates = ["orders"]
        write = ["order|"]

        [principals.carts]
        certificates = ["carts"]
        tokens = [%s]
        write = ["cart|"]
        """
            .formatted(hashes));
  }

  private static String hash(String token) throws Exception {
    byte[] digest =
        MessageDigest.getInstance("SHA-256").digest(token.getBytes(StandardCharsets.UTF_8));
    return "\"sha256:" + HexFormat.of().formatHex(digest) + "\"";
  }

  private static Path replace(String name, String text) throws IOException {
    return Files.move(Files.writeString(dir.resolve("new"), text), dir.resolve(name), ATOMIC_MOVE);
  }

  private static ClientSettings as(String name) {
    return plain.withTls(
        trusting.withIdentity(dir.resolve(name + ".crt"), dir.resolve(name + ".key")));
  }

  private static void assertRefused(ClientSettings settings, String explanation) {
    try (CairnClient client = CairnClient.create(settings)) {
      CairnException error =
          (CairnException) awaitFailure(client.write(Requests.write("cart|refused", 1, 8)));
      assertEquals(Reason.REASON_UNAUTHENTICATED, error.reason(), error.getMessage());
      assertTrue(error.getMessage().contains(explanation), error.getMessage());
      assertFalse(error.getMessage().contains("gave up"), error.getMessage());
    }
  }

  @Test
  void certificateGivesItsPrincipalsGrantsAndNoOthers() {
    try (CairnClient client = CairnClient.create(as("ours/orders"))) {
      await(client.write(Requests.write("order|1", 1, 8)));
      assertTrue(await(client.readLast("order|1")).isPresent());
      Throwable denial = awaitFailure(client.write(Requests.write("cart|1", 1, 8)));
      assertEquals(CairnException.class, denial.getClass());
      assertEquals(Reason.REASON_DENIED, ((CairnException) denial).reason());
    }
  }

  @Test
  void tokenWorksWithAFixedServerName() {
    try (CairnClient client =
        CairnClient.create(
            plain.withTls(trusting.withServerName("cairn.test")).withToken("fixed"))) {
      assertEquals(1, await(client.write(Requests.write("cart|token", 1, 8))).getHighest());
    }
  }

  @Test
  void hostWithAnUnderscoreWorksWithAServerName() {
    ClientSettings settings =
        ClientSettings.of(List.of(cluster.endpoints().getFirst().replace("127.0.0.1", "cairn_1")))
            .withTimeout(plain.timeout())
            .withTls(trusting.withServerName("cairn.test"))
            .withToken("fixed");
    try (CairnClient client = CairnClient.create(settings)) {
      assertEquals(0, await(client.highest("cart|underscore")).getHighest());
    }
  }

  /** The forms that cert-manager writes by default: PKCS#1 for RSA, and SEC 1 for ECDSA. */
  @ParameterizedTest
  @CsvSource({
    "RSA, genrsa -traditional -out old.key 2048",
    "EC, ecparam -genkey -name prime256v1 -out old.key",
    "EC, ecparam -genkey -name secp384r1 -noout -out old.key"
  })
  void keyMayHaveATraditionalForm(String label, String generate) throws IOException {
    for (String command :
        List.of(
            generate,
            "req -new -key old.key -subj /CN=orders -addext subjectAltName=DNS:orders -out old.csr",
            "x509 -req -in old.csr -copy_extensions copy -CA ours/ca.crt -CAkey ours/ca.key -out"
                + " old.crt")) {
      Processes.run(new ProcessBuilder(("openssl " + command).split(" ")).directory(dir.toFile()));
    }
    assertTrue(Files.readString(dir.resolve("old.key")).contains("BEGIN " + label + " PRIVATE"));
    try (CairnClient client = CairnClient.create(as("old"))) {
      assertEquals(0, await(client.highest("order|traditional")).getHighest());
    }
  }

  @Test
  void wrongCredentialsFailAtOnceWithTheirCause() {
    assertRefused(plain, "TLS");
    assertRefused(plain.withTls(trusting), "token");
    assertRefused(plain.withTls(trusting).withToken("unknown"), "token");
    assertRefused(
        plain.withTls(trusting.withCaFile(dir.resolve("foreign/ca.crt"))),
        "the node's certificate");
    assertRefused(plain.withTls(trusting.withServerName("other.test")), "other.test");
    assertRefused(as("foreign/orders"), "certificate");
  }

  @Test
  void invalidFilesAreNamedBeforeAnyCall() {
    ClientSettings mismatched =
        plain.withTls(
            trusting.withIdentity(dir.resolve("ours/orders.crt"), dir.resolve("ours/carts.key")));
    assertTrue(
        assertThrows(IllegalArgumentException.class, mismatched::checked)
            .getMessage()
            .contains("carts.key is not the key of"));
    assertThrows(
        IllegalArgumentException.class, () -> CairnClient.create(plain.withToken("fixed")));
  }

  @Test
  void tokenRotationFailsNoWriteAndNoStream() throws Exception {
    ClientSettings settings = plain.withTls(trusting);
    AtomicLong written = new AtomicLong();
    try (CairnClient client =
            CairnClient.create(settings.withTokenFile(replace("token", "\uFEFFfirst\r\n")));
        CairnClient old = CairnClient.create(settings.withToken("first"))) {
      var events = client.follow("cart|rotating", 1);
      await(events.next());
      writePolicy("first", "second");
      for (String endpoint : cluster.endpoints()) {
        try (CairnClient one =
            CairnClient.create(
                ClientSettings.of(List.of(endpoint)).withTls(trusting).withToken("second"))) {
          Eventually.holds(
              "the node knows the new token",
              () -> await(one.status().handle((_, error) -> error == null)));
        }
      }
      replace("token", "second\n");
      writePolicy("second");
      Eventually.holds(
          "the old token is revoked",
          () -> {
            await(client.write(Requests.write("cart|rotating", written.incrementAndGet(), 8)));
            return await(old.status().handle((_, error) -> error != null));
          });
      await(client.write(Requests.write("cart|rotating", written.incrementAndGet(), 8)));
      for (long seen = 0; seen < written.get(); ) {
        seen += await(events.next()).orElseThrow().getEventsCount();
      }
    }
  }

  @Test
  void newCertificateIsUsedOnceItsKeyIsThereToo() throws IOException {
    replace("own.crt", Files.readString(dir.resolve("ours/orders.crt")));
    replace("own.key", Files.readString(dir.resolve("ours/orders.key")));
    try (CairnClient client = CairnClient.create(as("own"))) {
      replace("own.crt", Files.readString(dir.resolve("ours/carts.crt")));
      await(client.write(Requests.write("order|rotating", 1, 8)));
      replace("own.key", Files.readString(dir.resolve("ours/carts.key")));
      Eventually.holds(
          "the client is the other principal",
          () -> await(client.highest("cart|1").handle((_, error) -> error == null)));
    }
  }
}
