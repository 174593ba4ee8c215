package cairn.client;

/**
 * Identifies a consumed event among those of its persistence id. It rises within the id, and is the
 * same in every delivery. Unlike a sequence number, it is never used for another event, even after
 * a restore. Keys are ordered by generation, and then by position.
 *
 * @param generation 0 until the cluster is restored. Each restore draws a higher one for the events
 *     that are written after it
 * @param position the event's position in its shard
 */
public record EventKey(long generation, long position) implements Comparable<EventKey> {
  @Override
  public int compareTo(EventKey other) {
    return generation == other.generation
        ? Long.compare(position, other.position)
        : Long.compare(generation, other.generation);
  }
}
