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
  private final List<KeyedEvent> events;
  private final List<EventEnvelope> envelopes;

  /** Use {@code CairnReadJournal.consume} instead. */
  public EventBatch(ConsumedBatch batch, List<KeyedEvent> events) {
    this.batch = batch;
    this.events = List.copyOf(events);
    envelopes = events.stream().flatMap(event -> event.getEnvelopes().stream()).toList();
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

  /** For Java: the same envelopes by stored event, each of which has a key. */
  public List<KeyedEvent> getKeyedEvents() {
    return events;
  }

  /** For Scala: the same keyed events. */
  public Seq<KeyedEvent> keyedEvents() {
    return CollectionConverters.asScala(events).toVector();
  }

  /** The assignment epoch. It rises whenever slices move between members, and never falls. */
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
