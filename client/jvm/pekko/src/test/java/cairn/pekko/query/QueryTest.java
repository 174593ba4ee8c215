package cairn.pekko.query;

import static cairn.pekko.support.JournalDriver.tagged;
import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.pekko.query.javadsl.CairnReadJournal;
import cairn.pekko.support.Fixture;
import cairn.pekko.support.JournalDriver;
import cairn.shaded.com.google.protobuf.ByteString;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.pekko.persistence.journal.EventSeq;
import org.apache.pekko.persistence.journal.ReadEventAdapter;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.PersistenceQuery;
import org.apache.pekko.serialization.SerializationExtension;
import org.apache.pekko.stream.javadsl.Source;
import org.apache.pekko.stream.testkit.TestSubscriber;
import org.apache.pekko.stream.testkit.javadsl.TestSink;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import scala.jdk.javaapi.CollectionConverters;
import scala.jdk.javaapi.FutureConverters;

class QueryTest {
  private static final long MAX = Long.MAX_VALUE;
  private static final Offset START = Offset.noOffset();

  /** Reads the number n as n events. */
  public static final class Splitter implements ReadEventAdapter {
    @Override
    public EventSeq fromJournal(Object event, String manifest) {
      return EventSeq.create(
          IntStream.range(0, (Integer) event).mapToObj(part -> "part " + part).toArray());
    }
  }

  @RegisterExtension
  static final Fixture fixture =
      new Fixture(
          """
          cairn.journal.event-adapters.splitter = "cairn.pekko.query.QueryTest$Splitter"
          cairn.journal.event-adapter-bindings { "java.lang.Integer" = splitter }
          """);

  private final CairnReadJournal queries =
      PersistenceQuery.get(fixture.system())
          .getReadJournalFor(CairnReadJournal.class, CairnReadJournal.Identifier());

  private static JournalDriver store(String id, Object... events) {
    return new JournalDriver(fixture.system(), id).store(events);
  }

  private static List<Object> events(Source<EventEnvelope, ?> source) {
    return fixture.all(source.map(EventEnvelope::event));
  }

  private static <T> TestSubscriber.Probe<T> probe(Source<T, ?> source) {
    return source.runWith(TestSink.create(fixture.system()), fixture.system());
  }

  private static void expectSilence(TestSubscriber.ManualProbe<?> probe) {
    probe.expectNoMessage(Duration.ofMillis(200));
  }

  @Test
  void importedTimesAreDeliveredAndGiveOffsets(@TempDir Path dir) throws IOException {
    String line =
        """
        {"persistence_id":"old","sequence_number":%d,"stored":"200%d-01-01T00:00:00Z",\
        "payload":{"serializer_id":20,"manifest":"","base64":"eA=="},"tags":["old"]}
        """;
    Path file = dir.resolve("events.jsonl");
    Files.writeString(file, line.formatted(1, 1));
    fixture.cluster().run("journal", "import", file.toString());
    assertEquals(
        List.of(Instant.parse("2001-01-01T00:00:00Z").toEpochMilli()),
        fixture.all(queries.currentEventsByTag("old", START).map(EventEnvelope::timestamp)));

    store("recent", tagged("new", "old"));
    Instant time = await(queries.timestampOf("recent", 1)).orElseThrow();
    assertEquals(
        List.of("new"), events(queries.currentEventsByTag("old", await(queries.offsetAt(time)))));
    assertEquals(
        List.of(), events(queries.currentEventsByTag("old", await(queries.offsetAt(Instant.MAX)))));
  }

  @Test
  void boundsByPersistenceIdAreInclusive() {
    store("bounds", "a", "b", "c");
    assertEquals(
        List.of("a", "b", "c"), events(queries.currentEventsByPersistenceId("bounds", 0, MAX)));
    assertEquals(List.of(), events(queries.currentEventsByPersistenceId("unknown", 0, MAX)));
    for (boolean live : List.of(false, true)) {
      for (var range :
          List.of(
              List.of(2, 3, 2),
              List.of(0, 2, 2),
              List.of(2, 2, 1),
              List.of(0, 0, 0),
              List.of(3, 2, 0))) {
        var source =
            live
                ? queries.eventsByPersistenceId("bounds", range.get(0), range.get(1))
                : queries.currentEventsByPersistenceId("bounds", range.get(0), range.get(1));
        assertEquals(range.get(2), events(source).size(), range + ", live: " + live);
      }
    }
    EventEnvelope second =
        fixture.all(queries.currentEventsByPersistenceId("bounds", 2, 2)).getFirst();
    assertEquals(new EventEnvelope(Offset.sequence(2), "bounds", 2, "b", 0), second);
    assertTrue(
        Math.abs(System.currentTimeMillis() - second.timestamp()) < 3_600_000,
        "milliseconds since the epoch");
  }

  @Test
  void deletedEventsAreAbsent() {
    JournalDriver driver = store("deleted", tagged("a", "deleted"), tagged("b", "deleted"));
    driver.deleteTo(1);
    assertEquals(List.of("b"), events(queries.currentEventsByPersistenceId("deleted", 0, MAX)));
    assertEquals(List.of("b"), events(queries.currentEventsByTag("deleted", START)));
    driver.deleteTo(MAX);
    assertEquals(List.of(), events(queries.currentEventsByPersistenceId("deleted", 0, MAX)));
    assertEquals(List.of(), events(queries.eventsByPersistenceId("deleted", 0, 2)));
    assertEquals(
        Optional.of(2L), await(queries.currentLastSequenceNumberByPersistenceId("deleted")));
    assertEquals(
        Optional.empty(), await(queries.currentLastSequenceNumberByPersistenceId("unknown")));
  }

  @Test
  void liveQueriesHonorDemandAndDeliverLaterEvents() {
    JournalDriver driver = store("live|1", tagged("a", "live"), tagged("b", "live"));
    List<TestSubscriber.Probe<Object>> probes =
        List.of(
            probe(queries.eventsByPersistenceId("live|1", 0, 3).map(EventEnvelope::event)),
            probe(queries.eventsByTag("live", START).map(EventEnvelope::event)),
            probe(
                queries.eventsBySlices("live", 0, 1023, START).map(envelope -> envelope.event())));
    for (var probe : probes) {
      assertEquals("a", probe.requestNext());
      expectSilence(probe);
      assertEquals("b", probe.request(5).expectNext());
      expectSilence(probe);
    }
    driver.store(tagged("c", "live"));
    probes.forEach(probe -> assertEquals("c", probe.expectNext()));
    probes.getFirst().expectComplete();
    probes.forEach(TestSubscriber.Probe::cancel);
  }

  @Test
  void currentQueriesEndAtTheStateOfTheirStart() {
    JournalDriver driver = store("current|1", tagged("a", "current"), tagged("b", "current"));
    List<TestSubscriber.Probe<Object>> probes =
        List.of(
            probe(
                queries
                    .currentEventsByPersistenceId("current|1", 0, MAX)
                    .map(EventEnvelope::event)),
            probe(queries.currentEventsByTag("current", START).map(EventEnvelope::event)),
            probe(
                queries
                    .currentEventsBySlices("current", 0, 1023, START)
                    .map(envelope -> envelope.event())));
    probes.forEach(probe -> assertEquals("a", probe.requestNext()));
    driver.store(tagged("c", "current"));
    probes.forEach(probe -> assertEquals("b", probe.request(5).expectNext()));
    probes.forEach(TestSubscriber.Probe::expectComplete);
  }

  @Test
  void everyTagOffsetResumesWithExactlyTheRest() {
    for (int n = 0; n < 8; n++) {
      store(n + "-resume", tagged("a", "resume", "other"), "untagged", tagged("b", "resume"));
    }
    List<EventEnvelope> all = fixture.all(queries.currentEventsByTag("resume", START));
    assertEquals(16, all.size());
    assertEquals(8, events(queries.currentEventsByTag("other", START)).size());
    for (int seen = 1; seen <= all.size(); seen++) {
      Offset stored = CairnOffset.fromBase64(((CairnOffset) all.get(seen - 1).offset()).toBase64());
      var rest = fixture.all(queries.currentEventsByTag("resume", stored));
      assertEquals(names(all.subList(seen, all.size())), names(rest));
    }
  }

  private static List<String> names(List<EventEnvelope> envelopes) {
    return envelopes.stream()
        .map(envelope -> envelope.persistenceId() + "/" + envelope.sequenceNr())
        .sorted()
        .toList();
  }

  @Test
  void tagQueryPagesThroughALongJournalInOrder() {
    List<Object> expected =
        IntStream.range(0, 3000).<Object>mapToObj(n -> n + "x".repeat(1000)).toList();
    store("long", expected.stream().map(event -> tagged(event, "long")).toArray());
    assertEquals(expected, events(queries.currentEventsByTag("long", START)));
    assertEquals(List.of(), events(queries.currentEventsByTag("no such tag", START)));
  }

  @Test
  void sliceRangesPartitionTheEventsOfOneEntityType() {
    Set<String> ids = new HashSet<>();
    for (int n = 0; n < 24; n++) {
      ids.add("cart|" + n * 7919);
      store("cart|" + n * 7919, "a");
    }
    store("carton|1", "a");
    store("cart", "a");
    List<String> seen = new ArrayList<>();
    for (var range : queries.sliceRanges(4)) {
      for (var envelope :
          fixture.all(
              queries.currentEventsBySlices("cart", range.first(), range.second(), START))) {
        assertEquals("cart", envelope.entityType());
        assertTrue(range.first() <= envelope.slice() && envelope.slice() <= range.second());
        seen.add(envelope.persistenceId());
      }
    }
    assertEquals(ids.stream().sorted().toList(), seen.stream().sorted().toList());
    List<String> untyped =
        fixture.all(
            queries
                .currentEventsBySlices("", 0, 1023, START)
                .map(envelope -> envelope.persistenceId()));
    assertTrue(
        untyped.contains("cart") && untyped.stream().noneMatch(id -> id.contains("|")),
        untyped.toString());
  }

  @ParameterizedTest
  @CsvSource({
    "TestEntity|p1, 1000",
    "ShoppingCart|20220602-081454, 515",
    "Zürich|ñ, 51",
    "emoji-😀, 74",
    "polygenelubricants, 0"
  })
  void serverAndFrameworkAgreeOnSlices(String id, int slice) {
    store(id, "a");
    assertEquals(slice, queries.sliceForPersistenceId(id));
    String type = id.contains("|") ? id.split("\\|")[0] : "";
    assertTrue(
        fixture
            .all(
                queries
                    .currentEventsBySlices(type, slice, slice, START)
                    .map(envelope -> envelope.persistenceId()))
            .contains(id));
  }

  @Test
  void foreignOffsetsAndBadFiltersAreRefused() {
    Offset uuid = Offset.timeBasedUUID(UUID.fromString("49225740-2019-11ea-a752-ffae2393b6e4"));
    for (Offset foreign :
        List.of(Offset.sequence(0), Offset.sequence(7), uuid, Offset.timestamp(Instant.EPOCH))) {
      for (Source<?, ?> query :
          List.of(
              queries.eventsByTag("t", foreign),
              queries.currentEventsByTag("t", foreign),
              queries.eventsBySlices("t", 0, 1, foreign),
              queries.currentEventsBySlices("t", 0, 1, foreign))) {
        assertTrue(fixture.failureOf(query).getMessage().contains("cairn migrate offsets"));
      }
    }
    assertTrue(
        fixture
            .failureOf(queries.eventsByTag("t", CairnOffset.of(ByteString.copyFromUtf8("7"))))
            .getMessage()
            .contains("INVALID"));
    assertInstanceOf(
        IllegalArgumentException.class, fixture.failureOf(queries.eventsByTag("", START)));
    assertInstanceOf(
        IllegalArgumentException.class,
        fixture.failureOf(queries.eventsBySlices("t", 5, 1024, START)));
  }

  @Test
  void offsetOfAnotherFilterIsRefused() {
    for (int n = 0; n < 24; n++) {
      store("filter|" + n * 7919, tagged("a", "filter"));
    }
    Offset slices =
        fixture.all(queries.currentEventsBySlices("filter", 0, 255, START)).getLast().offset();
    Offset tag = fixture.all(queries.currentEventsByTag("filter", START)).getLast().offset();
    for (Source<?, ?> query :
        List.of(
            queries.currentEventsBySlices("filter", 0, 1023, slices),
            queries.currentEventsBySlices("filter", 256, 511, slices),
            queries.currentEventsBySlices("other", 0, 255, slices),
            queries.currentEventsByTag("filter", slices),
            queries.currentEventsByTag("other", tag))) {
      String message = fixture.failureOf(query).getMessage();
      assertTrue(message.contains("INVALID") && message.contains("filter"), message);
    }
  }

  // BEGIN Pekko only
  @Test
  void bothApisHaveTheInterfaceForTheLastNumberWherePekkoHasIt() {
    Object scalaQueries =
        PersistenceQuery.get(fixture.system()).readJournalFor(CairnReadJournal.IDENTIFIER);
    boolean exists =
        !fixture.system().settings().config().getString("pekko.version").matches("1\\.[01]\\..*");
    for (Object api : List.of(queries, scalaQueries)) {
      assertEquals(
          exists,
          Stream.of(api.getClass().getInterfaces())
              .anyMatch(type -> type.getSimpleName().startsWith("CurrentLastSequenceNumber")));
    }
  }

  // END Pekko only

  @Test
  void offsetHasAStableSerializedForm() {
    var serialization = SerializationExtension.get(fixture.system());
    CairnOffset offset = CairnOffset.of(ByteString.copyFromUtf8("position"));
    assertEquals(offset, serialization.deserialize(offset.bytes().toByteArray(), 77, "C").get());
    assertEquals(offset.bytes(), ByteString.copyFrom(serialization.serialize(offset).get()));
  }

  @Test
  void restartInsideASplitEventLosesNoPart() {
    store("split", tagged(0, "split"), tagged(2, "split"));
    List<EventEnvelope> parts = fixture.all(queries.currentEventsByTag("split", START));
    assertEquals(List.of("part 0", "part 1"), parts.stream().map(EventEnvelope::event).toList());
    assertEquals(
        List.of("part 0", "part 1"),
        events(queries.currentEventsByTag("split", parts.getFirst().offset())));
    assertEquals(List.of(), events(queries.currentEventsByTag("split", parts.get(1).offset())));
    assertEquals(2, events(queries.currentEventsByPersistenceId("split", 0, MAX)).size());
  }

  @Test
  void persistenceIdsAreListedOnceEach() {
    store("ids-a", "a", "b");
    store("ids-b", "a").deleteTo(MAX);
    fixture.cluster().run("snapshot", "save", "ids-only-a-snapshot", "1", "/dev/null");
    assertEquals(
        List.of("ids-a", "ids-b"),
        fixture.all(queries.currentPersistenceIds().filter(id -> id.startsWith("ids-"))));
    assertEquals(
        List.of("ids-b"), fixture.all(queries.currentPersistenceIds(Optional.of("ids-a"), 1)));
    var live = probe(queries.persistenceIds().filter(id -> id.startsWith("ids-"))).request(10);
    assertEquals(Set.of("ids-a", "ids-b"), Set.of(live.expectNext(), live.expectNext()));
    store("ids-c", "a", "b");
    assertEquals("ids-c", live.expectNext());
    expectSilence(live);
    live.cancel();
  }

  @Test
  void singleEventsCanBeLoaded() {
    store("single|1", "a", "b");
    var envelope = await(queries.loadEnvelope("single|1", 2));
    assertEquals("b", envelope.event());
    assertEquals(
        envelope.timestamp(),
        await(queries.timestampOf("single|1", 2)).orElseThrow().toEpochMilli());
    assertEquals(Optional.empty(), await(queries.timestampOf("single|1", 3)));
    assertInstanceOf(
        NoSuchElementException.class, awaitFailure(queries.loadEnvelope("single|1", 3)));
  }

  @Test
  void scalaApiGivesTheSameResults() {
    store("scala|1", tagged("a", "scala"));
    cairn.pekko.query.scaladsl.CairnReadJournal scalaQueries =
        PersistenceQuery.get(fixture.system()).readJournalFor(CairnReadJournal.IDENTIFIER);
    assertEquals(List.of("a"), events(scalaQueries.currentEventsByTag("scala", START).asJava()));
    assertEquals(
        List.of("a"), events(scalaQueries.eventsByPersistenceId("scala|1", 1, 1).asJava()));
    assertEquals(
        1,
        fixture.all(scalaQueries.currentEventsBySlices("scala", 0, 1023, START).asJava()).size());
    assertFalse(await(FutureConverters.asJava(scalaQueries.timestampOf("scala|1", 2))).isDefined());
    var upper = CollectionConverters.asJava(scalaQueries.sliceRanges(2)).get(1);
    assertEquals(List.of(512, 1023), List.of(upper.head(), upper.last()));
  }
}
