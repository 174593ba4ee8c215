package cairn.pekko.support;

import java.io.NotSerializableException;
import org.apache.pekko.serialization.SerializerWithStringManifest;

/** Writes any value, and cannot read it. */
public final class OneWaySerializer extends SerializerWithStringManifest {
  @Override
  public int identifier() {
    return 900;
  }

  @Override
  public String manifest(Object value) {
    return "v1";
  }

  @Override
  public byte[] toBinary(Object value) {
    return new byte[0];
  }

  @Override
  public Object fromBinary(byte[] bytes, String manifest) throws NotSerializableException {
    throw new NotSerializableException("planned");
  }
}
