package cairn.pekko.query;

import cairn.shaded.com.google.protobuf.ByteString;
import java.util.Base64;
import org.apache.pekko.persistence.query.Offset;

/**
 * The offset of a query by tag or by slices: a position in every shard of one cluster. It is opaque
 * and has no order. It resumes the query that it came from, or one for a part of its slices.
 */
public final class CairnOffset extends Offset {
  private final ByteString bytes;

  private CairnOffset(ByteString bytes) {
    this.bytes = bytes;
  }

  /** The offset with the given bytes, as in the gRPC API. No bytes mean the start. */
  public static CairnOffset of(ByteString bytes) {
    return new CairnOffset(bytes);
  }

  /**
   * Reads the result of {@link #toBase64}.
   *
   * @throws IllegalArgumentException if the text is not Base64
   */
  public static CairnOffset fromBase64(String text) {
    return new CairnOffset(ByteString.copyFrom(Base64.getDecoder().decode(text)));
  }

  /** The offset as in the gRPC API. */
  public ByteString bytes() {
    return bytes;
  }

  /** The offset as text, for applications that store offsets themselves. */
  public String toBase64() {
    return Base64.getEncoder().encodeToString(bytes.toByteArray());
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof CairnOffset that && bytes.equals(that.bytes);
  }

  @Override
  public int hashCode() {
    return bytes.hashCode();
  }

  @Override
  public String toString() {
    return "CairnOffset(" + toBase64() + ")";
  }
}
