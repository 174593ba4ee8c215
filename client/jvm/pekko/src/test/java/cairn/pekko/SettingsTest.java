package cairn.pekko;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.testing.Eventually;
import com.typesafe.config.ConfigFactory;
import java.util.List;
import java.util.function.Consumer;
import org.apache.pekko.actor.testkit.typed.javadsl.ActorTestKit;
import org.apache.pekko.event.Logging;
import org.apache.pekko.persistence.Persistence;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.persistence.query.javadsl.CurrentEventsByPersistenceIdQuery;
import org.apache.pekko.testkit.javadsl.TestKit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class SettingsTest {
  @RegisterExtension static final Fixture fixture = new Fixture("");

  private static void with(String settings, Consumer<ActorTestKit> test) {
    ActorTestKit kit = fixture.newKit(settings);
    try {
      test.accept(kit);
    } finally {
      kit.shutdownTestKit();
    }
  }

  private static CairnReadJournal queries(ActorTestKit kit) {
    return PersistenceQuery.get(kit.system())
        .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.IDENTIFIER);
  }

  private static void assertNamesKey(String setting, Throwable error) {
    while (error.getCause() != null) {
      error = error.getCause();
    }
    assertTrue(
        error.getMessage().startsWith("Invalid setting " + setting.split(" ")[0] + ": "),
        error.toString());
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "cairn.client.endpoints = []",
        "cairn.client.endpoints = [localhost]",
        "cairn.client.endpoints = 7101",
        "cairn.client.tls.ca-file = nowhere.crt",
        "cairn.client.tls.ca-file = pom.xml",
        "cairn.client.tls.enabled = perhaps",
        "cairn.client.tls.ca = pom.xml",
        "cairn.client.token = without-tls",
        "cairn.client.token-file = pom.xml",
        "cairn.client.endpoint = \"localhost:1\"",
        "cairn.client.timeout = soon",
        "cairn.client.timeout = 15",
        "cairn.query.client.timeout = -1s",
        "cairn.query.write-plugin = nowhere",
        "cairn.offset.column-width = 0"
      })
  void badSettingStopsTheReadJournalWithItsKey(String setting) {
    with(
        setting,
        kit -> assertNamesKey(setting, assertThrows(RuntimeException.class, () -> queries(kit))));
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "cairn.journal.permanent-delete = perhaps",
        "cairn.snapshot.client.endpoints = \"a:b\""
      })
  void badSettingStopsThePluginActorWithItsKey(String setting) {
    with(
        setting,
        kit -> {
          TestKit errors = new TestKit(kit.system().classicSystem());
          errors.getSystem().getEventStream().subscribe(errors.getRef(), Logging.Error.class);
          Persistence.get(kit.system()).journalFor("", ConfigFactory.empty());
          Persistence.get(kit.system()).snapshotStoreFor("", ConfigFactory.empty());
          assertNamesKey(
              setting, errors.expectMsgClass(Eventually.DEADLINE, Logging.Error.class).cause());
        });
  }

  @Test
  void pluginSectionOverridesTheSharedEndpointsWithACommaSeparatedString() {
    String endpoints = String.join(", ", fixture.cluster().endpoints()) + ",";
    with(
        "cairn.client.endpoints = []\ncairn.journal.client.endpoints = \"" + endpoints + "\"",
        kit ->
            assertEquals(
                List.of("a"), new JournalDriver(kit.system(), "own").store("a").recover()));
  }

  @Test
  void readJournalKeepsTheIdentifierOfTheJdbcPlugin() {
    with(
        "jdbc-read-journal = ${cairn.query}",
        kit -> {
          new JournalDriver(kit.system(), "identifier").store("a");
          var queries =
              PersistenceQuery.get(kit.system())
                  .getReadJournalFor(CurrentEventsByPersistenceIdQuery.class, "jdbc-read-journal");
          assertEquals(
              1, fixture.all(queries.currentEventsByPersistenceId("identifier", 0, 1)).size());
        });
  }

  @Test
  void ownTokenReplacesTheSharedTokenFile() {
    with(
        """
        cairn.client.token-file = nowhere
        cairn.journal.client { token = own, allow-plaintext-token = on }
        """,
        kit ->
            assertEquals(
                List.of("a"), new JournalDriver(kit.system(), "token").store("a").recover()));
  }

  @Test
  void queryIsRefusedIfItsOffsetsCouldOutgrowTheirColumn() {
    with(
        "cairn.offset.column-width = 30",
        kit ->
            assertTrue(
                fixture
                    .failureOf(queries(kit).eventsByTag("t", Offset.noOffset()))
                    .getMessage()
                    .contains("cairn.offset.column-width")));
  }
}
