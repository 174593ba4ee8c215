package cairn.client;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.Event;
import java.nio.charset.StandardCharsets;

/**
 * The server's limits on writes. One invalid atomic write fails a whole request, so check each
 * before sending.
 */
public final class Limits {
  /** The most events in an atomic write. */
  public static final int ATOMIC_WRITE_EVENTS_MAX = 10_000;

  /** The largest encoded atomic write, in bytes. */
  public static final int ATOMIC_WRITE_BYTES_MAX = 4 << 20;

  /** The most atomic writes in a request. */
  public static final int REQUEST_ATOMIC_WRITES_MAX = 1_000;

  static final int MESSAGE_BYTES_MAX = 8 << 20;
  static final int SNAPSHOT_BYTES_MAX = 256 << 20;

  /** A write request's 4 MiB + 64 KiB, and room for its ids and framing. */
  static final int REQUEST_BYTES_MAX = ATOMIC_WRITE_BYTES_MAX + (80 << 10);

  private static final int PERSISTENCE_ID_BYTES_MAX = 1024;
  private static final int MANIFEST_BYTES_MAX = 4096;
  private static final int METADATA_BYTES_MAX = 64 << 10;
  private static final int TAG_BYTES_MAX = 256;
  private static final int TAGS_MAX = 64;

  private Limits() {}

  /**
   * Checks the sizes and tags of an atomic write.
   *
   * @throws IllegalArgumentException with the limit that it exceeds
   */
  public static void check(AtomicWrite write) {
    atMost(write.getEventsCount(), ATOMIC_WRITE_EVENTS_MAX, "events in an atomic write");
    atMost(write.getSerializedSize(), ATOMIC_WRITE_BYTES_MAX, "bytes in an atomic write");
    for (Event event : write.getEventsList()) {
      textAtMost(event.getPayload().getManifest(), MANIFEST_BYTES_MAX, "bytes in a manifest");
      textAtMost(event.getAdapterManifest(), MANIFEST_BYTES_MAX, "bytes in an adapter manifest");
      textAtMost(event.getMetadata().getManifest(), MANIFEST_BYTES_MAX, "bytes in a manifest");
      atMost(event.getMetadata().getData().size(), METADATA_BYTES_MAX, "bytes of metadata");
      atMost(event.getTagsCount(), TAGS_MAX, "tags on an event");
      for (String tag : event.getTagsList()) {
        if (tag.isEmpty()) {
          throw new IllegalArgumentException("a tag is empty; leave it out");
        }
        textAtMost(tag, TAG_BYTES_MAX, "bytes in a tag");
      }
    }
  }

  /** Protobuf would encode an unpaired surrogate as "?", so that two ids would share a journal. */
  static void checkPersistenceId(String persistenceId) {
    textAtMost(persistenceId, PERSISTENCE_ID_BYTES_MAX, "bytes in a persistence id");
    for (int index = 0; index < persistenceId.length(); index++) {
      int point = persistenceId.codePointAt(index);
      if (Character.isSupplementaryCodePoint(point)) {
        index++;
      } else if (Character.isSurrogate((char) point)) {
        throw new IllegalArgumentException(
            "the persistence id has an unpaired surrogate; use valid Unicode");
      }
    }
  }

  private static void atMost(int found, int limit, String what) {
    if (found > limit) {
      throw new IllegalArgumentException(found + " " + what + " exceed Cairn's limit of " + limit);
    }
  }

  private static void textAtMost(String text, int limit, String what) {
    // A char takes at most three bytes, so short texts need no encoding.
    if (text.length() > limit / 3) {
      atMost(text.getBytes(StandardCharsets.UTF_8).length, limit, what);
    }
  }
}
