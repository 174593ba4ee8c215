package cairn.pekko.query;

import cairn.client.EventKey;
import java.util.List;
import org.apache.pekko.persistence.query.EventEnvelope;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;

/**
 * One stored event of an {@link EventBatch}, with the envelopes that its event adapter yields:
 * none, one or several. To handle it once, store its key with the results of all of them.
 */
public final class KeyedEvent {
  private final String persistenceId;
  private final EventKey key;
  private final List<EventEnvelope> envelopes;

  /** Use {@code CairnReadJournal.consume} instead. */
  public KeyedEvent(String persistenceId, EventKey key, List<EventEnvelope> envelopes) {
    this.persistenceId = persistenceId;
    this.key = key;
    this.envelopes = List.copyOf(envelopes);
  }

  /** The id among whose events the key rises. */
  public String persistenceId() {
    return persistenceId;
  }

  /** The same in every delivery, and never that of another event of the id. */
  public EventKey key() {
    return key;
  }

  /** For Java: the envelopes, in order. */
  public List<EventEnvelope> getEnvelopes() {
    return envelopes;
  }

  /** For Scala: the same envelopes. */
  public Seq<EventEnvelope> envelopes() {
    return CollectionConverters.asScala(envelopes).toVector();
  }
}
