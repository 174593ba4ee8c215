package cairn.pekko.internal;

import cairn.api.v1.Event;
import cairn.api.v1.Payload;
import cairn.api.v1.StoredEvent;
import com.google.protobuf.UnsafeByteOperations;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.serialization.Serialization;
import org.apache.pekko.serialization.SerializationExtension;
import org.apache.pekko.serialization.Serializer;
import org.apache.pekko.serialization.Serializers;

/** Converts values with the actor system's serializers. The methods throw whatever those throw. */
public final class Payloads {
  private final Serialization serialization;

  public Payloads(ActorSystem system) {
    serialization = SerializationExtension.get(system);
  }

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

  public Object deserialize(Payload payload) {
    return serialization
        .deserialize(
            payload.getData().toByteArray(), payload.getSerializerId(), payload.getManifest())
        .get();
  }

  public PersistentRepr toRepr(String persistenceId, StoredEvent stored) {
    Event event = stored.getEvent();
    PersistentRepr repr =
        PersistentRepr.apply(
                deserialize(event.getPayload()),
                event.getSequenceNumber(),
                persistenceId,
                event.getAdapterManifest(),
                false,
                ActorRef.noSender(),
                stored.getWriterId())
            .withTimestamp(timestampMillis(stored));
    return event.hasMetadata() ? repr.withMetadata(deserialize(event.getMetadata())) : repr;
  }

  public static long timestampMillis(StoredEvent stored) {
    return Math.floorDiv(stored.getTimestampMicros(), 1000);
  }
}
