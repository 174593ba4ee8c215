package cairn.pekko.internal;

import cairn.api.v1.Event;

/**
 * A durable state is a journal of its revisions, marked by their adapter manifest. Cairn's Rust
 * actors use the same layout.
 */
public final class Revisions {
  public static final String UPDATED = "cairn.state";
  public static final String DELETED = "cairn.state.deleted";

  private Revisions() {}

  public static boolean isRevision(Event event) {
    return event.getAdapterManifest().equals(UPDATED) || isDeletion(event);
  }

  public static boolean isDeletion(Event event) {
    return event.getAdapterManifest().equals(DELETED);
  }

  /** The error for an id that is used for both kinds of actor. */
  public static IllegalStateException collision(String persistenceId) {
    return new IllegalStateException(
        "Persistence id ["
            + persistenceId
            + "] is used for both events and a durable state; give them different ids");
  }
}
