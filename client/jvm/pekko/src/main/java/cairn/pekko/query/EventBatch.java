package cairn.pekko.query;

import cairn.client.ConsumedBatch;
import java.util.List;
import org.apache.pekko.persistence.query.EventEnvelope;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;

/**
 * Events that a consumer group has given to this member. Answer once, from any thread.
 *
 * <p>No other unanswered batch has events of the same persistence ids, so batches can be processed
 * concurrently.
 */
public final class EventBatch {
  private final ConsumedBatch batch;
  private final List<EventEnvelope> envelopes;

  /** Use {@code CairnReadJournal.consume} instead. */
  public EventBatch(ConsumedBatch batch, List<EventEnvelope> envelopes) {
    this.batch = batch;
    this.envelopes = List.copyOf(envelopes);
  }

  /**
   * For Java: the events, those of each persistence id in order. An offset is the event's number.
   */
  public List<EventEnvelope> getEnvelopes() {
    return envelopes;
  }

  /** For Scala: the same events. */
  public Seq<EventEnvelope> envelopes() {
    return CollectionConverters.asScala(envelopes).toVector();
  }

  /** The assignment epoch, which rises whenever slices move between members. */
  public long epoch() {
    return batch.epoch();
  }

  /** Reports that every event is processed. */
  public void ack() {
    batch.ack();
  }

  /** Has the events delivered again, in smaller batches. Operators see the error. */
  public void fail(String error) {
    batch.fail(error);
  }
}
