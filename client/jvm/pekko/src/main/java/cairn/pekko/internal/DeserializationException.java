package cairn.pekko.internal;

import cairn.api.v1.Payload;

/** Says which stored value could not be read. The cause is the serializer's own exception. */
public final class DeserializationException extends RuntimeException {
  private static final long serialVersionUID = 1;

  DeserializationException(String subject, Payload payload, Exception cause) {
    super(
        "Cannot deserialize %s, which has serializer id %d and manifest [%s]: %s"
            .formatted(subject, payload.getSerializerId(), payload.getManifest(), cause),
        cause);
  }
}
