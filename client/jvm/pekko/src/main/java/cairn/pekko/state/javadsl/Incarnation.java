package cairn.pekko.state.javadsl;

/**
 * What the store knows about the actor that calls it with one persistence id.
 *
 * <p>Pekko names no caller, but an actor passes the same {@code String} object in every call.
 * Actors share that object only if it is a constant, or if one is a restart of the other.
 *
 * <p>Since Pekko 1.2, a persist that was stashed right behind a deletion reuses the deletion's
 * revision, and the actor counts on from there. Such a persist is stored after the deletion, but
 * only if it cannot have come from a stale actor.
 *
 * <p>The calls for one persistence id run one at a time, so the fields need no lock.
 */
final class Incarnation {
  private static final long NONE = -1;

  /** How far the stored revisions are ahead of those that the actor names. */
  private long shift;

  /** The stored revision that the actor last read or wrote, and whether another has it too. */
  private long known = NONE;

  private boolean isShared;

  /** The first of the deletions since the last read or persist, and the thread of the last. */
  private long firstDeletion = NONE;

  private Thread deleter;

  /** An actor ignores a failed deletion, and would build on another writer's revision. */
  private long failedDeletion = NONE;

  void read(long revision) {
    isShared = revision == known || failedDeletion != NONE;
    known = revision;
    shift = 0;
    firstDeletion = NONE;
    failedDeletion = NONE;
  }

  /** The stored revision for one that the actor names in a deletion. */
  long toDelete(String persistenceId, long named) {
    if (failedDeletion != NONE && named == failedDeletion + 1) {
      throw new IllegalStateException(
          "Revision %d of [%s] follows a deletion that failed; read the state again"
              .formatted(named, persistenceId));
    }
    return named + shift;
  }

  /** The stored revision for one that the actor names in a persist. */
  long toUpsert(String persistenceId, long named, Thread caller) {
    long revision = toDelete(persistenceId, named);
    boolean reusesDeletion =
        firstDeletion != NONE && firstDeletion <= revision && revision <= known;
    return reusesDeletion && caller == deleter && !isShared && failedDeletion == NONE
        ? known + 1
        : revision;
  }

  void upserted(long named, long revision) {
    shift = revision - named;
    known = revision;
    isShared = false;
    firstDeletion = NONE;
  }

  /** {@code caller} is null unless it is a behavior. */
  void deleted(long revision, Thread caller) {
    known = revision;
    deleter = caller;
    if (firstDeletion == NONE) {
      firstDeletion = revision;
    }
  }

  void deletionFailed(long named) {
    failedDeletion = named;
  }
}
