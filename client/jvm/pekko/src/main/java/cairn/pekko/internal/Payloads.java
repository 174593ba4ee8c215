package cairn.pekko.internal;

import cairn.api.v1.Event;
import cairn.api.v1.Payload;
import cairn.api.v1.StoredEvent;
import cairn.shaded.com.google.protobuf.UnsafeByteOperations;
import java.util.function.Supplier;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.serialization.Serialization;
import org.apache.pekko.serialization.SerializationExtension;
import org.apache.pekko.serialization.Serializer;
import org.apache.pekko.serialization.Serializers;

/** Converts values with the actor system's serializers. */
public final class Payloads {
  private final Serialization serialization;

  public Payloads(ActorSystem system) {
    serialization = SerializationExtension.get(system);
  }

  /** Throws whatever the serializer throws. */
  public Payload serialize(Object value) {
    // `Serialization.serialize` sets the transport information that serializers of actor references
    // need.
    byte[] bytes = serialization.serialize(value).get();
    Serializer serializer = serialization.findSerializerFor(value);
    return Payload.newBuilder()
        .setSerializerId(serializer.identifier())
        .setManifest(Serializers.manifestFor(serializer, value))
        .setData(UnsafeByteOperations.unsafeWrap(bytes))
        .build();
  }

  /** {@code subject} names the value in the error. */
  public Object deserialize(Payload payload, Supplier<String> subject) {
    try {
      return serialization
          .deserialize(
              payload.getData().toByteArray(), payload.getSerializerId(), payload.getManifest())
          .get();
    } catch (Exception cause) {
      throw new DeserializationException(subject.get(), payload, cause);
    }
  }

  /** {@code offset} is the event's offset in a query, or {@code null}. */
  public PersistentRepr toRepr(String persistenceId, StoredEvent stored, Object offset) {
    Event event = stored.getEvent();
    Supplier<String> subject =
        () -> name("event", persistenceId, event.getSequenceNumber(), offset);
    PersistentRepr repr =
        PersistentRepr.apply(
                deserialize(event.getPayload(), subject),
                event.getSequenceNumber(),
                persistenceId,
                event.getAdapterManifest(),
                false,
                ActorRef.noSender(),
                stored.getWriterId())
            .withTimestamp(timestampMillis(stored));
    return event.hasMetadata()
        ? repr.withMetadata(
            deserialize(event.getMetadata(), () -> "the metadata of " + subject.get()))
        : repr;
  }

  /** Names an event, a revision or a snapshot. {@code offset} may be {@code null}. */
  public static String name(String kind, String persistenceId, long number, Object offset) {
    String at = offset == null ? "" : " at offset " + offset;
    return kind + " " + number + " of persistence id [" + persistenceId + "]" + at;
  }

  public static long timestampMillis(StoredEvent stored) {
    return Math.floorDiv(stored.getTimestampMicros(), 1000);
  }
}
