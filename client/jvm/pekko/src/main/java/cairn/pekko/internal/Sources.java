package cairn.pekko.internal;

import cairn.api.v1.JournalInfo;
import cairn.api.v1.ListRequest;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.StatusResponse;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.api.v1.SubscribedEvent;
import cairn.client.CairnClient;
import cairn.client.Cursor;
import cairn.pekko.query.CairnOffset;
import cairn.shaded.com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.Supplier;
import org.apache.pekko.Done;
import org.apache.pekko.NotUsed;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.japi.Pair;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.stream.Attributes;
import org.apache.pekko.stream.javadsl.Source;

/** The streams from which the queries of events and of durable states are built. */
public final class Sources {
  private static final int SLICES = 1024;
  private static final int LIST_PAGE_JOURNALS = 1000;
  private static final int READS_IN_FLIGHT_MAX = 64;

  /** The size of an offset: a header, and a varint for each shard's position, here up to 2^35. */
  private static final int OFFSET_HEADER_BYTES = 27;

  private static final int POSITION_BYTES = 5;

  /** An event of a subscription, with the offsets that resume before it and after it. */
  public record Delivery(
      String persistenceId, StoredEvent stored, CairnOffset before, CairnOffset after) {}

  private final CairnClient client;
  private final int offsetColumnWidth;

  public Sources(ActorSystem system, CairnClient client) {
    this.client = client;
    this.offsetColumnWidth = Settings.of(system, "cairn.offset").integer("column-width", 1);
  }

  public static <T> Source<T, NotUsed> of(Supplier<Cursor<T>> open) {
    return Source.<T, Cursor<T>>unfoldResourceAsync(
            () -> CompletableFuture.completedFuture(open.get()),
            Cursor::next,
            cursor -> {
              cursor.close();
              return CompletableFuture.completedFuture(Done.getInstance());
            })
        // Replaces the default, which runs the stage on the dispatcher for blocking calls, behind a
        // buffer.
        .withAttributes(Attributes.name("cairnCursor"));
  }

  /** The text before the first {@code |}, or the empty string if there is none. */
  public static String entityType(String persistenceId) {
    return persistenceId.substring(0, Math.max(persistenceId.indexOf('|'), 0));
  }

  public Source<Delivery, NotUsed> byTag(String tag, Offset offset, boolean current) {
    if (tag.isEmpty()) {
      return Source.failed(new IllegalArgumentException("The tag of a query must not be empty"));
    }
    return subscribe(SubscribeRequest.newBuilder().setTag(tag).setCurrent(current), offset);
  }

  public Source<Delivery, NotUsed> bySlices(
      String entityType, int minSlice, int maxSlice, Offset offset, boolean current) {
    if (minSlice < 0 || minSlice > maxSlice || maxSlice >= SLICES) {
      return Source.failed(
          new IllegalArgumentException(
              "Slices " + minSlice + " to " + maxSlice + " are not a range within 0 to 1023"));
    }
    SubscribeRequest.Builder request =
        SubscribeRequest.newBuilder()
            .setPersistenceIdPrefix(entityType.isEmpty() ? "" : entityType + "|")
            .setSliceMin(minSlice)
            .setSliceMax(maxSlice)
            .setCurrent(current);
    return subscribe(request, offset)
        .filter(delivery -> entityType(delivery.persistenceId).equals(entityType));
  }

  private Source<Delivery, NotUsed> subscribe(SubscribeRequest.Builder filter, Offset offset) {
    if (!(offset instanceof CairnOffset) && !Offset.noOffset().equals(offset)) {
      return Source.failed(
          new IllegalArgumentException(
              "["
                  + offset
                  + "] is not an offset of Cairn. If another plugin stored it, convert it with"
                  + " `cairn migrate offsets DATABASE_URL`, or with `cairn migrate offsets"
                  + " --offset N` if you store it yourself; see \"Offsets\" in"
                  + " ops/docs/migration.md"));
    }
    CairnOffset start =
        offset instanceof CairnOffset ours ? ours : CairnOffset.of(ByteString.EMPTY);
    SubscribeRequest request = filter.setOffset(start.bytes()).build();
    return Source.lazyCompletionStage(client::status)
        .flatMapConcat(status -> {
          checkOffsetWidth(status);
          return of(() -> client.subscribe(request));
        })
        .statefulMapConcat(() -> new Deliveries(start)::of);
  }

  /**
   * Refuses the query now, instead of letting its projection fail once the positions have grown.
   */
  private void checkOffsetWidth(StatusResponse status) {
    int width = (OFFSET_HEADER_BYTES + POSITION_BYTES * status.getShards() + 2) / 3 * 4;
    if (width > offsetColumnWidth) {
      throw new IllegalStateException(
          "With "
              + status.getShards()
              + " shards, an offset needs up to "
              + width
              + " characters. Widen the column that stores it, and raise"
              + " cairn.offset.column-width");
    }
  }

  private static final class Deliveries {
    private CairnOffset previous;

    Deliveries(CairnOffset start) {
      previous = start;
    }

    List<Delivery> of(SubscribeResponse response) {
      List<Delivery> deliveries = new ArrayList<>(response.getEventsCount());
      for (SubscribedEvent event : response.getEventsList()) {
        CairnOffset offset = CairnOffset.of(event.getOffset());
        deliveries.add(new Delivery(event.getPersistenceId(), event.getEvent(), previous, offset));
        previous = offset;
      }
      return deliveries;
    }
  }

  /** The ids of durable states or of event journals, in bytewise order. */
  public Source<String, NotUsed> currentIds(Optional<String> afterId, long limit, boolean states) {
    if (limit <= 0) {
      return Source.failed(
          new IllegalArgumentException("The limit of a query must be positive, but is " + limit));
    }
    ListRequest.Builder page = ListRequest.newBuilder().setLimit(LIST_PAGE_JOURNALS);
    Source<String, NotUsed> written =
        Source.<Optional<String>, List<JournalInfo>>unfoldAsync(
                Optional.of(afterId.orElse("")),
                after ->
                    after.isEmpty()
                        ? CompletableFuture.completedFuture(Optional.empty())
                        : client
                            .list(page.clone().setAfter(after.get()).build())
                            .thenApply(response -> {
                              List<JournalInfo> journals = response.getJournalsList();
                              String last =
                                  journals.isEmpty()
                                      ? after.get()
                                      : journals.getLast().getPersistenceId();
                              return Optional.of(
                                  Pair.create(
                                      response.getMore() ? Optional.of(last) : Optional.empty(),
                                      journals));
                            }))
            .mapConcat(journals -> journals)
            .filter(journal -> journal.getHighest() > 0)
            .map(JournalInfo::getPersistenceId);
    return ofKind(written, states).take(limit);
  }

  /** The ids of event journals, and then new ones. */
  public Source<String, NotUsed> liveIds() {
    Source<String, NotUsed> written =
        Source.lazyCompletionStage(client::status)
            .flatMapConcat(status ->
                Source.range(0, status.getShards() - 1)
                    .flatMapMerge(
                        status.getShards(), shard -> of(() -> client.followPersistenceIds(shard))))
            .mapConcat(response -> response.getBeginningsList())
            .map(beginning -> beginning.getPersistenceId());
    return ofKind(written, false);
  }

  /** The first event in an inclusive range. */
  public CompletionStage<Optional<StoredEvent>> first(String persistenceId, long from, long to) {
    Cursor<ReadResponse> cursor = client.read(persistenceId, from, to, 1);
    return firstEvent(cursor).whenComplete((_, _) -> cursor.close());
  }

  private static CompletionStage<Optional<StoredEvent>> firstEvent(Cursor<ReadResponse> cursor) {
    return cursor
        .next()
        .thenCompose(page ->
            page.isPresent() && page.get().getEventsCount() == 0
                ? firstEvent(cursor)
                : CompletableFuture.completedFuture(page.map(events -> events.getEvents(0))));
  }

  /**
   * Only its events tell what a journal holds, and a durable state always has one. The first is
   * cheaper to read, but only the last shows that a state is deleted.
   */
  private Source<String, NotUsed> ofKind(Source<String, NotUsed> ids, boolean states) {
    return ids.mapAsync(
            READS_IN_FLIGHT_MAX,
            id ->
                (states ? client.readLast(id) : first(id, 1, Long.MAX_VALUE))
                    .thenApply(event -> isOfKind(event, states) ? List.of(id) : List.<String>of()))
        .mapConcat(matching -> matching);
  }

  private static boolean isOfKind(Optional<StoredEvent> stored, boolean states) {
    boolean isState = stored.isPresent() && Revisions.isRevision(stored.get().getEvent());
    return states ? isState && !Revisions.isDeletion(stored.get().getEvent()) : !isState;
  }
}
