package cairn.pekko.journal;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.WriteRequest;
import cairn.client.CairnClient;
import cairn.client.Limits;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/**
 * One incarnation of an actor. Its batches are stored on the condition that it has seen the
 * journal's latest event.
 *
 * <p>A batch's own numbers cannot tell what the actor has seen. It skips numbers after a rejected
 * write, after an exception of an event adapter, and after a snapshot above the highest number.
 * Another incarnation may have taken exactly those.
 *
 * <p>The calls for one persistence id run one at a time, so the fields need no lock.
 */
final class Writer {
  private static final long UNKNOWN = -1;

  final String persistenceId;
  private final CairnClient client;

  /** The highest number that this incarnation has recovered or stored. */
  private long highest = UNKNOWN;

  /** Set from the start of a request, and for good if that fails. */
  private boolean isUnsettled;

  Writer(CairnClient client, String persistenceId) {
    this.client = client;
    this.persistenceId = persistenceId;
  }

  CompletionStage<Long> recover() {
    return client.highest(persistenceId).thenApply(response -> highest = response.getHighest());
  }

  CompletionStage<?> append(Batch batch) {
    if (isUnsettled) {
      return CompletableFuture.failedFuture(
          new IllegalStateException(
              "An earlier write to [" + persistenceId + "] failed; the actor must recover"));
    }
    if (highest == UNKNOWN) {
      // The recovery did not pass through this journal actor, which may have restarted since.
      highest = batch.first() - 1;
    }
    return batch.writes().isEmpty()
        ? CompletableFuture.completedFuture(null)
        : send(batch.writerId(), batch.writes());
  }

  /** Sends the writes in as many requests as the limits demand. */
  private CompletionStage<?> send(String writerId, List<AtomicWrite> writes) {
    int count = countThatFits(writes);
    WriteRequest request =
        WriteRequest.newBuilder()
            .setPersistenceId(persistenceId)
            .setWriterId(writerId)
            .setAfter(highest)
            .addAllAtomicWrites(writes.subList(0, count))
            .build();
    isUnsettled = true;
    CompletionStage<Void> stored =
        client
            .write(request)
            .thenRun(() -> {
              // Not the response's `highest`: after a retry, that may include another writer's
              // events.
              highest = writes.get(count - 1).getEventsList().getLast().getSequenceNumber();
              isUnsettled = false;
            });
    return count == writes.size()
        ? stored
        : stored.thenCompose(_ -> send(writerId, writes.subList(count, writes.size())));
  }

  private static int countThatFits(List<AtomicWrite> writes) {
    int bytes = 0;
    int events = 0;
    int count = 0;
    for (AtomicWrite write : writes) {
      bytes += write.getSerializedSize();
      events += write.getEventsCount();
      if (count == Limits.REQUEST_ATOMIC_WRITES_MAX
          || bytes > Limits.ATOMIC_WRITE_BYTES_MAX
          || events > Limits.ATOMIC_WRITE_EVENTS_MAX) {
        break;
      }
      count++;
    }
    return count;
  }
}
