package cairn.client;

import cairn.api.v1.StoredEvent;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Function;

/** Holds back the start of an atomic write that continues in a later response. */
final class PartialWrite<T> {
  /** Nodes of release 0.3.0 only say that a write continues, and not at which position. */
  static final long ANY_POSITION = -1;

  /** The response ends with a whole write. */
  static final long NO_POSITION = 0;

  private final Function<T, StoredEvent> stored;
  private final Function<T, String> persistenceId;
  private List<T> held = new ArrayList<>();
  private long continuesAt;

  PartialWrite(Function<T, StoredEvent> stored, Function<T, String> persistenceId) {
    this.stored = stored;
    this.persistenceId = persistenceId;
  }

  Optional<T> first() {
    return held.stream().findFirst();
  }

  /**
   * Returns the events of the writes that are now whole.
   *
   * <p>Returns nothing if the announced event is missing, and forgets the held ones. A deletion has
   * taken them too, but a skip has not. Only the node knows which it was, so the caller must read
   * them again.
   */
  Optional<List<T>> pass(List<T> events, long continuesAt) {
    List<T> all = held;
    held = new ArrayList<>();
    if (!all.isEmpty() && (events.isEmpty() || !continues(all.getFirst(), events.getFirst()))) {
      return Optional.empty();
    }
    all.addAll(events);
    this.continuesAt = continuesAt;
    int end = all.size();
    while (continuesAt != NO_POSITION && end > 0 && isSameWrite(all.get(end - 1), all.getLast())) {
      end--;
    }
    held.addAll(all.subList(end, all.size()));
    return Optional.of(all.subList(0, end));
  }

  private boolean continues(T start, T next) {
    return isSameWrite(start, next)
        && (continuesAt == ANY_POSITION || stored.apply(next).getPosition() == continuesAt);
  }

  private boolean isSameWrite(T one, T other) {
    return stored.apply(one).getWriteFirst() == stored.apply(other).getWriteFirst()
        && persistenceId.apply(one).equals(persistenceId.apply(other));
  }
}
