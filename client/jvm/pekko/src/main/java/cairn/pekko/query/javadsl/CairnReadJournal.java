package cairn.pekko.query.javadsl;

import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.FollowResponse;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.StoredEvent;
import cairn.client.CairnClient;
import cairn.client.ConsumedBatch;
import cairn.client.ConsumedEvent;
import cairn.client.Group;
import cairn.pekko.internal.Clients;
import cairn.pekko.internal.DeserializationException;
import cairn.pekko.internal.Payloads;
import cairn.pekko.internal.Revisions;
import cairn.pekko.internal.Settings;
import cairn.pekko.internal.Sources;
import cairn.pekko.internal.Sources.Delivery;
import cairn.pekko.query.CairnOffset;
import cairn.pekko.query.EventBatch;
import cairn.pekko.query.KeyedEvent;
import com.typesafe.config.Config;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.concurrent.CompletionStage;
import org.apache.pekko.NotUsed;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.event.Logging;
import org.apache.pekko.event.LoggingAdapter;
import org.apache.pekko.japi.Pair;
import org.apache.pekko.persistence.Persistence;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.persistence.journal.EventAdapters;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.javadsl.CurrentEventsByPersistenceIdQuery;
import org.apache.pekko.persistence.query.javadsl.CurrentEventsByTagQuery;
import org.apache.pekko.persistence.query.javadsl.CurrentPersistenceIdsQuery;
import org.apache.pekko.persistence.query.javadsl.EventsByPersistenceIdQuery;
import org.apache.pekko.persistence.query.javadsl.EventsByTagQuery;
import org.apache.pekko.persistence.query.javadsl.PagedPersistenceIdsQuery;
import org.apache.pekko.persistence.query.javadsl.PersistenceIdsQuery;
import org.apache.pekko.persistence.query.typed.javadsl.CurrentEventsBySliceQuery;
import org.apache.pekko.persistence.query.typed.javadsl.EventTimestampQuery;
import org.apache.pekko.persistence.query.typed.javadsl.EventsBySliceQuery;
import org.apache.pekko.persistence.query.typed.javadsl.LoadEventQuery;
import org.apache.pekko.stream.javadsl.Source;
import scala.Option;
import scala.jdk.javaapi.CollectionConverters;

/**
 * The read journal for Java.
 *
 * <p>Live queries are pushed on commit. Each event arrives once, and the events of one persistence
 * id in order. Queries by tag and by slices accept only {@code NoOffset} and a {@link
 * cairn.pekko.query.CairnOffset}, and start after it.
 */
public class CairnReadJournal
    implements EventsByPersistenceIdQuery,
        CurrentEventsByPersistenceIdQuery,
        EventsByTagQuery,
        CurrentEventsByTagQuery,
        EventsBySliceQuery,
        CurrentEventsBySliceQuery,
        EventTimestampQuery,
        LoadEventQuery,
        PersistenceIdsQuery,
        CurrentPersistenceIdsQuery,
        PagedPersistenceIdsQuery {

  /** The plugin's path in the configuration. */
  public static final String IDENTIFIER = "cairn.query";

  private final CairnClient client;
  private final Sources sources;
  private final Payloads payloads;
  private final Persistence persistence;
  private final EventAdapters adapters;
  private final String systemName;
  private final LoggingAdapter log;

  /** Use {@code PersistenceQuery.getReadJournalFor} instead. */
  public CairnReadJournal(ExtendedActorSystem system, Config config, String path) {
    Settings settings = new Settings(config, path);
    client = Clients.get(system, settings);
    sources = new Sources(system, client);
    payloads = new Payloads(system);
    persistence = Persistence.get(system);
    systemName = system.name();
    log = Logging.getLogger(system, CairnReadJournal.class);
    adapters = settings.read("write-plugin", key -> persistence.adaptersFor(config.getString(key)));
  }

  /** The plugin's path in the configuration, under the name that other plugins use. */
  public static String Identifier() {
    return IDENTIFIER;
  }

  @Override
  public Source<EventEnvelope, NotUsed> currentEventsByPersistenceId(
      String persistenceId, long fromSequenceNr, long toSequenceNr) {
    return Sources.of(
            () -> client.read(persistenceId, fromSequenceNr, toSequenceNr, Long.MAX_VALUE))
        .mapConcat(ReadResponse::getEventsList)
        .mapConcat(stored -> envelopes(persistenceId, stored));
  }

  @Override
  public Source<EventEnvelope, NotUsed> eventsByPersistenceId(
      String persistenceId, long fromSequenceNr, long toSequenceNr) {
    if (Math.max(fromSequenceNr, 1) > toSequenceNr) {
      return Source.empty();
    }
    return Sources.of(() -> client.follow(persistenceId, fromSequenceNr))
        .takeWhile(response -> response.getFollowedTo() < toSequenceNr, true)
        .mapConcat(FollowResponse::getEventsList)
        .filter(stored -> stored.getEvent().getSequenceNumber() <= toSequenceNr)
        .mapConcat(stored -> envelopes(persistenceId, stored));
  }

  /**
   * The highest sequence number, even if its event is deleted. Empty if the journal was never
   * written.
   */
  public CompletionStage<Optional<Long>> currentLastSequenceNumberByPersistenceId(
      String persistenceId) {
    return client
        .highest(persistenceId)
        .thenApply(known -> Optional.of(known.getHighest()).filter(highest -> highest > 0));
  }

  @Override
  public Source<EventEnvelope, NotUsed> currentEventsByTag(String tag, Offset offset) {
    return sources.byTag(tag, offset, true).mapConcat(this::envelopes);
  }

  @Override
  public Source<EventEnvelope, NotUsed> eventsByTag(String tag, Offset offset) {
    return sources.byTag(tag, offset, false).mapConcat(this::envelopes);
  }

  @Override
  public <E>
      Source<org.apache.pekko.persistence.query.typed.EventEnvelope<E>, NotUsed>
          currentEventsBySlices(String entityType, int minSlice, int maxSlice, Offset offset) {
    return sources
        .bySlices(entityType, minSlice, maxSlice, offset, true)
        .mapConcat(this::envelopes)
        .map(this::typed);
  }

  @Override
  public <E>
      Source<org.apache.pekko.persistence.query.typed.EventEnvelope<E>, NotUsed> eventsBySlices(
          String entityType, int minSlice, int maxSlice, Offset offset) {
    return sources
        .bySlices(entityType, minSlice, maxSlice, offset, false)
        .mapConcat(this::envelopes)
        .map(this::typed);
  }

  /**
   * The offset just before the first event at or after a time, for a query by tag or by slices.
   * Where imported times are not in order, earlier events can follow it.
   */
  public CompletionStage<Offset> offsetAt(Instant time) {
    return client.offsetAt(time).thenApply(CairnOffset::of);
  }

  /** A handle for administering a consumer group, which need not exist yet. */
  public Group group(String name) {
    return client.group(name);
  }

  /** Describes the consumer groups that the caller may see, in the order of their names. */
  public CompletionStage<List<ConsumerGroup>> groups() {
    return client.groups();
  }

  /** Joins a consumer group with the default batch size and window. */
  public Source<EventBatch, NotUsed> consume(String group) {
    return consume(group, "", 0, 0);
  }

  /**
   * Joins a consumer group for as long as the stream runs. A batch with an event that cannot be
   * deserialized is failed instead of emitted, so that the group parks that id.
   *
   * @param member a label for operators, by which the group also recognizes a member that joins
   *     again. If empty, the name of the actor system
   * @param batchEventsMax the most events in a batch, or 0 for 500
   * @param window the most unanswered batches, or 0 for 4
   */
  public Source<EventBatch, NotUsed> consume(
      String group, String member, int batchEventsMax, int window) {
    ConsumeRequest.Join join =
        ConsumeRequest.Join.newBuilder()
            .setGroup(group)
            .setMember(member.isEmpty() ? systemName : member)
            .setBatchEventsMax(batchEventsMax)
            .setWindow(window)
            .build();
    return Sources.of(() -> client.consume(join)).mapConcat(this::deserializeOrAnswer);
  }

  private List<EventBatch> deserializeOrAnswer(ConsumedBatch batch) {
    List<KeyedEvent> events = new ArrayList<>();
    try {
      for (ConsumedEvent event : batch.events()) {
        String id = event.persistenceId();
        events.add(new KeyedEvent(id, event.key(), envelopes(id, event.stored())));
      }
    } catch (RuntimeException unreadable) {
      log.warning("A batch of a consumer group has failed: {}", unreadable);
      batch.fail(
          unreadable instanceof DeserializationException
              ? unreadable.getMessage()
              : unreadable.toString());
      return List.of();
    }
    EventBatch deserialized = new EventBatch(batch, events);
    if (deserialized.getEnvelopes().isEmpty()) {
      batch.ack();
      return List.of();
    }
    return List.of(deserialized);
  }

  @Override
  public int sliceForPersistenceId(String persistenceId) {
    return persistence.sliceForPersistenceId(persistenceId);
  }

  @Override
  public List<Pair<Integer, Integer>> sliceRanges(int numberOfRanges) {
    return persistence.getSliceRanges(numberOfRanges);
  }

  @Override
  public CompletionStage<Optional<Instant>> timestampOf(String persistenceId, long sequenceNr) {
    return load(persistenceId, sequenceNr)
        .thenApply(found ->
            found.map(
                stored -> Instant.EPOCH.plus(stored.getTimestampMicros(), ChronoUnit.MICROS)));
  }

  /** The envelope's offset is {@code NoOffset}, because a single event has no place in a query. */
  @Override
  public <E>
      CompletionStage<org.apache.pekko.persistence.query.typed.EventEnvelope<E>> loadEnvelope(
          String persistenceId, long sequenceNr) {
    return load(persistenceId, sequenceNr)
        .thenApply(found ->
            typed(
                found.stream()
                    .flatMap(stored ->
                        envelopes(persistenceId, stored, Offset.noOffset(), Offset.noOffset())
                            .stream())
                    .findFirst()
                    .orElseThrow(() ->
                        new NoSuchElementException(
                            "Persistence id [" + persistenceId + "] has no event " + sequenceNr))));
  }

  @Override
  public Source<String, NotUsed> currentPersistenceIds() {
    return currentPersistenceIds(Optional.empty(), Long.MAX_VALUE);
  }

  @Override
  public Source<String, NotUsed> currentPersistenceIds(Optional<String> afterId, long limit) {
    return sources.currentIds(afterId, limit, false);
  }

  @Override
  public Source<String, NotUsed> persistenceIds() {
    return sources.liveIds();
  }

  private CompletionStage<Optional<StoredEvent>> load(String persistenceId, long sequenceNr) {
    return sources.first(persistenceId, sequenceNr, sequenceNr);
  }

  private List<EventEnvelope> envelopes(String persistenceId, StoredEvent stored) {
    Offset offset = Offset.sequence(stored.getEvent().getSequenceNumber());
    return envelopes(persistenceId, stored, offset, offset);
  }

  private List<EventEnvelope> envelopes(Delivery delivery) {
    return envelopes(
        delivery.persistenceId(), delivery.stored(), delivery.before(), delivery.after());
  }

  /**
   * An adapter may split an event. Only the last part gets the offset after it, so that a restart
   * loses no part.
   */
  private List<EventEnvelope> envelopes(
      String persistenceId, StoredEvent stored, Offset before, Offset after) {
    if (Revisions.isRevision(stored.getEvent())) {
      return List.of();
    }
    PersistentRepr repr =
        payloads.toRepr(persistenceId, stored, after instanceof CairnOffset ? after : null);
    List<Object> parts =
        CollectionConverters.asJava(
            adapters
                .get(repr.payload().getClass())
                .fromJournal(repr.payload(), repr.manifest())
                .events());
    List<EventEnvelope> envelopes = new ArrayList<>(parts.size());
    for (Object part : parts) {
      Offset offset = envelopes.size() == parts.size() - 1 ? after : before;
      envelopes.add(
          new EventEnvelope(
              offset, persistenceId, repr.sequenceNr(), part, repr.timestamp(), repr.metadata()));
    }
    return envelopes;
  }

  @SuppressWarnings(
      "unchecked") // The caller names the type of the events, as with every read journal.
  private <E> org.apache.pekko.persistence.query.typed.EventEnvelope<E> typed(
      EventEnvelope envelope) {
    String id = envelope.persistenceId();
    return new org.apache.pekko.persistence.query.typed.EventEnvelope<>(
        envelope.offset(),
        id,
        envelope.sequenceNr(),
        Option.apply((E) envelope.event()),
        envelope.timestamp(),
        envelope.eventMetadata(),
        Sources.entityType(id),
        sliceForPersistenceId(id));
  }
}
