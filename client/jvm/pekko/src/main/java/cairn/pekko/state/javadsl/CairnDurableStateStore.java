package cairn.pekko.state.javadsl;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.Event;
import cairn.api.v1.Reason;
import cairn.api.v1.ReplayEnd;
import cairn.api.v1.SnapshotCriteria;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.WriteRequest;
import cairn.client.CairnClient;
import cairn.client.CairnException;
import cairn.client.UnknownOutcomeException;
import cairn.pekko.internal.Clients;
import cairn.pekko.internal.Payloads;
import cairn.pekko.internal.Revisions;
import cairn.pekko.internal.Sequencer;
import cairn.pekko.internal.Settings;
import cairn.pekko.internal.Sources;
import cairn.pekko.internal.Sources.Delivery;
import cairn.shaded.com.google.common.collect.MapMaker;
import com.typesafe.config.Config;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.pekko.Done;
import org.apache.pekko.NotUsed;
import org.apache.pekko.actor.DynamicAccess;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.event.Logging;
import org.apache.pekko.event.LoggingAdapter;
import org.apache.pekko.japi.Pair;
import org.apache.pekko.persistence.Persistence;
import org.apache.pekko.persistence.query.DeletedDurableState;
import org.apache.pekko.persistence.query.DurableStateChange;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.UpdatedDurableState;
import org.apache.pekko.persistence.query.javadsl.DurableStateStorePagedPersistenceIdsQuery;
import org.apache.pekko.persistence.query.javadsl.DurableStateStoreQuery;
import org.apache.pekko.persistence.query.typed.javadsl.DurableStateStoreBySliceQuery;
import org.apache.pekko.persistence.state.javadsl.DurableStateUpdateStore;
import org.apache.pekko.persistence.state.javadsl.GetObjectResult;
import org.apache.pekko.stream.javadsl.Source;
import scala.Tuple2;
import scala.jdk.javaapi.CollectionConverters;
import scala.reflect.ClassTag;

/**
 * The durable state store for Java.
 *
 * <p>Each change must have the revision after the stored one, and a deletion takes a revision too.
 * Queries deliver the latest change of each state, and may deliver earlier ones before it.
 */
public final class CairnDurableStateStore<A>
    implements DurableStateUpdateStore<A>,
        DurableStateStoreQuery<A>,
        DurableStateStoreBySliceQuery<A>,
        DurableStateStorePagedPersistenceIdsQuery<A> {

  /** The plugin's path in the configuration. */
  public static final String IDENTIFIER = "cairn.state";

  private static final String BEHAVIORS = "org.apache.pekko.persistence.typed.state.";
  private static final String PROJECTION_PROVIDERS = "org.apache.pekko.projection.state.";

  private final CairnClient client;
  private final Sources sources;
  private final Payloads payloads;
  private final Persistence persistence;
  private final DynamicAccess classes;
  private final LoggingAdapter log;

  /** An actor does not wait for its deletion, so its next change or recovery could overtake it. */
  private final Sequencer sequencer = new Sequencer();

  /** The keys are compared by identity, and an entry ends with the actor that holds its key. */
  private final Map<String, Incarnation> incarnations = new MapMaker().weakKeys().makeMap();

  /** Use {@code DurableStateStoreRegistry.getDurableStateStoreFor} instead. */
  public CairnDurableStateStore(ExtendedActorSystem system, Config config, String path) {
    client = Clients.get(system, new Settings(config, path));
    sources = new Sources(system, client);
    payloads = new Payloads(system);
    persistence = Persistence.get(system);
    classes = system.dynamicAccess();
    log = Logging.getLogger(system, CairnDurableStateStore.class);
  }

  /** The plugin's path in the configuration, under the name that other plugins use. */
  public static String Identifier() {
    return IDENTIFIER;
  }

  @Override
  public CompletionStage<GetObjectResult<A>> getObject(String persistenceId) {
    Incarnation actor = incarnationOf(persistenceId);
    return sequencer
        .run(
            persistenceId,
            () ->
                latest(persistenceId)
                    .thenApply(latest -> {
                      actor.read(revisionOf(latest));
                      return latest;
                    }))
        .thenApply(latest ->
            new GetObjectResult<>(
                latest
                    .filter(event -> !Revisions.isDeletion(event))
                    .map(event -> value(persistenceId, event, null)),
                revisionOf(latest)));
  }

  @Override
  public CompletionStage<Done> upsertObject(
      String persistenceId, long revision, A value, String tag) {
    Event.Builder event = Event.newBuilder().setAdapterManifest(Revisions.UPDATED);
    try {
      event.setPayload(payloads.serialize(value));
    } catch (Exception unserializable) {
      return CompletableFuture.failedFuture(unserializable);
    }
    if (tag != null && !tag.isEmpty()) {
      event.addTags(tag);
    }
    Incarnation actor = incarnationOf(persistenceId);
    Thread caller = Thread.currentThread();
    return sequencer.run(
        persistenceId,
        () -> {
          long stored = actor.toUpsert(persistenceId, revision, caller);
          return store(persistenceId, stored, event)
              .thenApply(done -> {
                actor.upserted(revision, stored);
                return done;
              });
        });
  }

  @Override
  public CompletionStage<Done> deleteObject(String persistenceId, long revision) {
    Incarnation actor = incarnationOf(persistenceId);
    Thread caller = isCalledFrom(BEHAVIORS) ? Thread.currentThread() : null;
    return sequencer.run(
        persistenceId,
        () ->
            latest(persistenceId)
                .thenCompose(latest -> {
                  long stored = actor.toDelete(persistenceId, revision);
                  return store(persistenceId, stored, deletionOf(latest))
                      .thenApply(done -> {
                        actor.deleted(stored, caller);
                        return done;
                      });
                })
                .exceptionallyCompose(error -> {
                  actor.deletionFailed(revision);
                  return CompletableFuture.failedFuture(deletionError(error));
                }));
  }

  /** Deletes whatever revision is stored. The next change continues the numbering. */
  @Override
  @SuppressWarnings("deprecation")
  public CompletionStage<Done> deleteObject(String persistenceId) {
    return sequencer.run(persistenceId, () -> deleteLatest(persistenceId));
  }

  private CompletionStage<Done> deleteLatest(String persistenceId) {
    return latest(persistenceId)
        .thenCompose(latest ->
            latest.isEmpty() || Revisions.isDeletion(latest.get())
                ? CompletableFuture.completedFuture(Done.getInstance())
                : store(persistenceId, latest.get().getSequenceNumber() + 1, deletionOf(latest)));
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> currentChanges(String tag, Offset offset) {
    return changes(sources.byTag(tag, offset, true));
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> changes(String tag, Offset offset) {
    return changes(sources.byTag(tag, offset, false));
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> currentChangesBySlices(
      String entityType, int minSlice, int maxSlice, Offset offset) {
    return changes(sources.bySlices(entityType, minSlice, maxSlice, offset, true));
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> changesBySlices(
      String entityType, int minSlice, int maxSlice, Offset offset) {
    return changes(
        withoutDeletionsForProjection(
            sources.bySlices(entityType, minSlice, maxSlice, offset, false)));
  }

  /**
   * The source provider by slices of Pekko Projection throws on a {@code DeletedDurableState}, and
   * would stay at that change for good. Every other caller gets deletions.
   */
  private Source<Delivery, NotUsed> withoutDeletionsForProjection(
      Source<Delivery, NotUsed> deliveries) {
    if (!isCalledFrom(PROJECTION_PROVIDERS)) {
      return deliveries;
    }
    AtomicBoolean hasWarned = new AtomicBoolean();
    return deliveries.filter(delivery -> {
      boolean isDeletion = Revisions.isDeletion(delivery.stored().getEvent());
      if (isDeletion && !hasWarned.getAndSet(true)) {
        log.warning(
            "Pekko Projection cannot process deletions by slices, so that of [{}] and later ones"
                + " are left out. Use changesByTag to get them",
            delivery.persistenceId());
      }
      return !isDeletion;
    });
  }

  @Override
  public int sliceForPersistenceId(String persistenceId) {
    return persistence.sliceForPersistenceId(persistenceId);
  }

  @Override
  public List<Pair<Integer, Integer>> sliceRanges(int numberOfRanges) {
    return persistence.getSliceRanges(numberOfRanges);
  }

  /** Lists the states that are not deleted. */
  @Override
  public Source<String, NotUsed> currentPersistenceIds(Optional<String> afterId, long limit) {
    return sources.currentIds(afterId, limit, true);
  }

  private static boolean isCalledFrom(String packageName) {
    return StackWalker.getInstance()
        .walk(frames -> frames.anyMatch(frame -> frame.getClassName().startsWith(packageName)));
  }

  private Incarnation incarnationOf(String persistenceId) {
    return incarnations.computeIfAbsent(persistenceId, _ -> new Incarnation());
  }

  private static long revisionOf(Optional<Event> latest) {
    return latest.map(Event::getSequenceNumber).orElse(0L);
  }

  private CompletionStage<Optional<Event>> latest(String persistenceId) {
    return client
        .readEnd(persistenceId)
        .thenCompose(end -> {
          if (end.getEventsCount() == 0 && end.getState().getHighest() > 0) {
            return erased(persistenceId, end.getState()).thenApply(Optional::of);
          }
          Optional<Event> last =
              end.getEventsList().stream().findFirst().map(StoredEvent::getEvent);
          if (last.isPresent() && !Revisions.isRevision(last.get())) {
            throw Revisions.collision(persistenceId);
          }
          return CompletableFuture.completedFuture(last);
        });
  }

  /**
   * An erased state reads as if its last revision were a deletion. Logically deleted events can
   * come back, and a snapshot shows that the journal belongs to an event-sourced actor, so neither
   * counts as erased.
   */
  private CompletionStage<Event> erased(String persistenceId, ReplayEnd journal) {
    SnapshotCriteria any =
        SnapshotCriteria.newBuilder()
            .setSequenceNumberMax(Long.MAX_VALUE)
            .setTimestampMin(Long.MIN_VALUE)
            .setTimestampMax(Long.MAX_VALUE)
            .build();
    return client
        .loadSnapshot(persistenceId, any)
        .thenApply(snapshot -> {
          if (journal.getRemovedTo() < journal.getHighest() || snapshot.isPresent()) {
            throw new IllegalStateException(
                "All events of ["
                    + persistenceId
                    + "] are deleted, but it is not erased; restore them with `cairn journal"
                    + " undelete`, or delete them permanently and delete its snapshots");
          }
          return deletionOf(Optional.empty()).setSequenceNumber(journal.getHighest()).build();
        });
  }

  /** A deletion keeps the tags, so that queries by tag see it. */
  private static Event.Builder deletionOf(Optional<Event> latest) {
    Event.Builder event = Event.newBuilder().setAdapterManifest(Revisions.DELETED);
    latest.ifPresent(previous -> event.addAllTags(previous.getTagsList()));
    return event;
  }

  /** Pekko has an exception for a deletion with the wrong revision since 1.1. */
  private Throwable deletionError(Throwable error) {
    return CairnException.in(error)
        .filter(cause -> !(cause instanceof UnknownOutcomeException))
        .filter(cause ->
            cause.reason() == Reason.REASON_CONFLICT || cause.reason() == Reason.REASON_FORGOTTEN)
        .map(conflict ->
            classes
                .<Throwable>createInstanceFor(
                    "org.apache.pekko.persistence.state.exception.DeleteRevisionException",
                    CollectionConverters.asScala(
                            List.of(
                                new Tuple2<Class<?>, Object>(String.class, conflict.getMessage())))
                        .toList(),
                    ClassTag.apply(Throwable.class))
                .<Throwable>getOrElse(() -> conflict))
        .orElse(error);
  }

  private CompletionStage<Done> store(String persistenceId, long revision, Event.Builder event) {
    WriteRequest request =
        WriteRequest.newBuilder()
            .setPersistenceId(persistenceId)
            // Pekko names no writer. A lasting id would be fenced once an entity had moved away and
            // come back.
            .setWriterId(UUID.randomUUID().toString())
            .setAfter(revision - 1)
            .addAtomicWrites(AtomicWrite.newBuilder().addEvents(event.setSequenceNumber(revision)))
            .build();
    return client
        .write(request)
        .thenApply(_ -> {
          removeEarlierRevisions(persistenceId, revision);
          return Done.getInstance();
        });
  }

  /** Runs in the background. If it fails, the next change removes them. */
  private void removeEarlierRevisions(String persistenceId, long revision) {
    if (revision > 1) {
      client
          .deleteTo(persistenceId, revision - 1, true)
          .exceptionally(error -> {
            log.warning(
                "Earlier revisions of [{}] remain until its next change: {}",
                persistenceId,
                error.getMessage());
            return null;
          });
    }
  }

  private Source<DurableStateChange<A>, NotUsed> changes(Source<Delivery, NotUsed> deliveries) {
    return deliveries
        .filter(delivery -> Revisions.isRevision(delivery.stored().getEvent()))
        .map(this::change);
  }

  private DurableStateChange<A> change(Delivery delivery) {
    Event event = delivery.stored().getEvent();
    long timestamp = Payloads.timestampMillis(delivery.stored());
    return Revisions.isDeletion(event)
        ? new DeletedDurableState<>(
            delivery.persistenceId(), event.getSequenceNumber(), delivery.after(), timestamp)
        : new UpdatedDurableState<>(
            delivery.persistenceId(),
            event.getSequenceNumber(),
            value(delivery.persistenceId(), event, delivery.after()),
            delivery.after(),
            timestamp);
  }

  @SuppressWarnings("unchecked") // The caller names the type of the states, as with every store.
  private A value(String persistenceId, Event event, Offset offset) {
    return (A)
        payloads.deserialize(
            event.getPayload(),
            () -> Payloads.name("revision", persistenceId, event.getSequenceNumber(), offset));
  }
}
