package cairn.pekko.query;

import cairn.pekko.internal.Settings;
import cairn.shaded.com.google.protobuf.ByteString;
import java.io.NotSerializableException;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.serialization.SerializerWithStringManifest;

/**
 * Serializes a {@link CairnOffset} for offset stores. Its format is stored by users and must not
 * change.
 */
public final class CairnOffsetSerializer extends SerializerWithStringManifest {
  /** The stock offset tables have four characters for the id, a colon and the manifest. */
  private static final String MANIFEST = "C";

  /** Lower ids belong to Pekko. */
  private static final int IDENTIFIER_MIN = 41;

  private final int identifier;

  /** Called by Pekko. */
  public CairnOffsetSerializer(ExtendedActorSystem system) {
    identifier = Settings.of(system, "cairn.offset").integer("serializer-id", IDENTIFIER_MIN);
  }

  @Override
  public int identifier() {
    return identifier;
  }

  @Override
  public String manifest(Object offset) {
    return MANIFEST;
  }

  @Override
  public byte[] toBinary(Object offset) {
    return ((CairnOffset) offset).bytes().toByteArray();
  }

  @Override
  public Object fromBinary(byte[] bytes, String manifest) throws NotSerializableException {
    if (!MANIFEST.equals(manifest)) {
      throw new NotSerializableException(
          "["
              + manifest
              + "] is not the manifest of a Cairn offset; check cairn.offset.serializer-id");
    }
    return CairnOffset.of(ByteString.copyFrom(bytes));
  }
}
