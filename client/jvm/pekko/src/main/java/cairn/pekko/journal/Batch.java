package cairn.pekko.journal;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.Event;
import cairn.client.Limits;
import cairn.pekko.internal.Payloads;
import cairn.pekko.internal.Revisions;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.persistence.journal.Tagged;
import scala.jdk.javaapi.CollectionConverters;

/**
 * The serialized atomic writes of one call, which come from one incarnation of one actor.
 *
 * @param first the first sequence number, whether or not its write was rejected
 * @param writes the atomic writes to send
 * @param rejections for each atomic write of the call, why it is not sent
 */
record Batch(
    String persistenceId,
    String writerId,
    long first,
    List<AtomicWrite> writes,
    List<Optional<Exception>> rejections) {

  static Batch serialize(
      Iterable<org.apache.pekko.persistence.AtomicWrite> messages, Payloads payloads) {
    List<AtomicWrite> writes = new ArrayList<>();
    List<Optional<Exception>> rejections = new ArrayList<>();
    for (var message : messages) {
      try {
        AtomicWrite.Builder events = AtomicWrite.newBuilder();
        CollectionConverters.asJava(message.payload())
            .forEach(repr -> events.addEvents(toEvent(repr, payloads)));
        AtomicWrite write = events.build();
        Limits.check(write);
        writes.add(write);
        rejections.add(Optional.empty());
      } catch (Exception invalid) {
        // Serializers also throw checked exceptions, such as NotSerializableException.
        rejections.add(Optional.of(invalid));
      }
    }
    PersistentRepr head = messages.iterator().next().payload().head();
    return new Batch(
        head.persistenceId(), head.writerUuid(), head.sequenceNr(), writes, rejections);
  }

  private static Event toEvent(PersistentRepr repr, Payloads payloads) {
    Event.Builder builder =
        Event.newBuilder().setSequenceNumber(repr.sequenceNr()).setAdapterManifest(repr.manifest());
    Object payload = repr.payload();
    if (payload instanceof Tagged tagged) {
      payload = tagged.payload();
      builder.addAllTags(CollectionConverters.asJava(tagged.tags()));
    }
    if (repr.metadata().isDefined()) {
      builder.setMetadata(payloads.serialize(repr.metadata().get()));
    }
    Event event = builder.setPayload(payloads.serialize(payload)).build();
    if (Revisions.isRevision(event)) {
      throw new IllegalArgumentException(
          "the adapter manifest "
              + repr.manifest()
              + " is reserved for durable states; use another");
    }
    return event;
  }
}
