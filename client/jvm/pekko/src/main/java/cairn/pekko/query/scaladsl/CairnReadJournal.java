package cairn.pekko.query.scaladsl;

import cairn.api.v1.ConsumerGroup;
import cairn.pekko.internal.Futures;
import cairn.pekko.internal.Slices;
import cairn.pekko.query.EventBatch;
import java.time.Instant;
import org.apache.pekko.NotUsed;
import org.apache.pekko.persistence.query.EventEnvelope;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.scaladsl.CurrentEventsByPersistenceIdQuery;
import org.apache.pekko.persistence.query.scaladsl.CurrentEventsByTagQuery;
import org.apache.pekko.persistence.query.scaladsl.CurrentPersistenceIdsQuery;
import org.apache.pekko.persistence.query.scaladsl.EventsByPersistenceIdQuery;
import org.apache.pekko.persistence.query.scaladsl.EventsByTagQuery;
import org.apache.pekko.persistence.query.scaladsl.PagedPersistenceIdsQuery;
import org.apache.pekko.persistence.query.scaladsl.PersistenceIdsQuery;
import org.apache.pekko.persistence.query.typed.scaladsl.CurrentEventsBySliceQuery;
import org.apache.pekko.persistence.query.typed.scaladsl.EventTimestampQuery;
import org.apache.pekko.persistence.query.typed.scaladsl.EventsBySliceQuery;
import org.apache.pekko.persistence.query.typed.scaladsl.LoadEventQuery;
import org.apache.pekko.stream.scaladsl.Source;
import scala.Option;
import scala.collection.immutable.Range;
import scala.collection.immutable.Seq;
import scala.concurrent.Future;
import scala.jdk.javaapi.CollectionConverters;
import scala.jdk.javaapi.OptionConverters;

/**
 * The read journal for Scala. It behaves as {@link cairn.pekko.query.javadsl.CairnReadJournal}
 * does.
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
  public static final String Identifier = cairn.pekko.query.javadsl.CairnReadJournal.IDENTIFIER;

  private final cairn.pekko.query.javadsl.CairnReadJournal delegate;

  /** Use {@code PersistenceQuery.readJournalFor} instead. */
  public CairnReadJournal(cairn.pekko.query.javadsl.CairnReadJournal delegate) {
    this.delegate = delegate;
  }

  @Override
  public Source<EventEnvelope, NotUsed> currentEventsByPersistenceId(
      String persistenceId, long fromSequenceNr, long toSequenceNr) {
    return delegate
        .currentEventsByPersistenceId(persistenceId, fromSequenceNr, toSequenceNr)
        .asScala();
  }

  @Override
  public Source<EventEnvelope, NotUsed> eventsByPersistenceId(
      String persistenceId, long fromSequenceNr, long toSequenceNr) {
    return delegate.eventsByPersistenceId(persistenceId, fromSequenceNr, toSequenceNr).asScala();
  }

  /** The highest sequence number, even if its event is deleted. None if there is no journal. */
  public Future<Option<Object>> currentLastSequenceNumberByPersistenceId(String persistenceId) {
    return Futures.toScala(
        delegate
            .currentLastSequenceNumberByPersistenceId(persistenceId)
            .thenApply(number -> Option.apply(number.orElse(null))));
  }

  @Override
  public Source<EventEnvelope, NotUsed> currentEventsByTag(String tag, Offset offset) {
    return delegate.currentEventsByTag(tag, offset).asScala();
  }

  @Override
  public Source<EventEnvelope, NotUsed> eventsByTag(String tag, Offset offset) {
    return delegate.eventsByTag(tag, offset).asScala();
  }

  @Override
  public <E>
      Source<org.apache.pekko.persistence.query.typed.EventEnvelope<E>, NotUsed>
          currentEventsBySlices(String entityType, int minSlice, int maxSlice, Offset offset) {
    return delegate.<E>currentEventsBySlices(entityType, minSlice, maxSlice, offset).asScala();
  }

  @Override
  public <E>
      Source<org.apache.pekko.persistence.query.typed.EventEnvelope<E>, NotUsed> eventsBySlices(
          String entityType, int minSlice, int maxSlice, Offset offset) {
    return delegate.<E>eventsBySlices(entityType, minSlice, maxSlice, offset).asScala();
  }

  /** A handle for administering a consumer group, which need not exist yet. */
  public Group group(String name) {
    return new Group(delegate.group(name));
  }

  /** Describes the consumer groups that the caller may see, in the order of their names. */
  public Future<Seq<ConsumerGroup>> groups() {
    return Futures.toScala(
        delegate.groups().thenApply(groups -> CollectionConverters.asScala(groups).toVector()));
  }

  /** Joins a consumer group with the default batch size and window. */
  public Source<EventBatch, NotUsed> consume(String group) {
    return delegate.consume(group).asScala();
  }

  /** See {@link cairn.pekko.query.javadsl.CairnReadJournal#consume(String, String, int, int)}. */
  public Source<EventBatch, NotUsed> consume(
      String group, String member, int batchEventsMax, int window) {
    return delegate.consume(group, member, batchEventsMax, window).asScala();
  }

  @Override
  public int sliceForPersistenceId(String persistenceId) {
    return delegate.sliceForPersistenceId(persistenceId);
  }

  @Override
  public Seq<Range> sliceRanges(int numberOfRanges) {
    return Slices.toScala(delegate.sliceRanges(numberOfRanges));
  }

  /**
   * The offset just before the first event at or after a time, for a query by tag or by slices.
   * Where imported times are not in order, earlier events can follow it.
   */
  public Future<Offset> offsetAt(Instant time) {
    return Futures.toScala(delegate.offsetAt(time));
  }

  @Override
  public Future<Option<Instant>> timestampOf(String persistenceId, long sequenceNr) {
    return Futures.toScala(
        delegate.timestampOf(persistenceId, sequenceNr).thenApply(OptionConverters::toScala));
  }

  @Override
  public <E> Future<org.apache.pekko.persistence.query.typed.EventEnvelope<E>> loadEnvelope(
      String persistenceId, long sequenceNr) {
    return Futures.toScala(delegate.loadEnvelope(persistenceId, sequenceNr));
  }

  @Override
  public Source<String, NotUsed> currentPersistenceIds() {
    return delegate.currentPersistenceIds().asScala();
  }

  @Override
  public Source<String, NotUsed> currentPersistenceIds(Option<String> afterId, long limit) {
    return delegate.currentPersistenceIds(OptionConverters.toJava(afterId), limit).asScala();
  }

  @Override
  public Source<String, NotUsed> persistenceIds() {
    return delegate.persistenceIds().asScala();
  }
}
