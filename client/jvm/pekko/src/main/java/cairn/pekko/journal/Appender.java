package cairn.pekko.journal;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.Failure;
import cairn.api.v1.Reason;
import cairn.api.v1.WriteRequest;
import cairn.api.v1.WriteResponse;
import cairn.client.CairnClient;
import cairn.client.CairnException;
import cairn.client.Limits;
import cairn.pekko.internal.BoundedMaps;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/**
 * Stores batches on the condition that their writer has seen the journal's latest event.
 *
 * <p>The condition is {@code after}, the highest sequence number that the writer knows. That is
 * usually one below the batch's first number. It is lower if numbers were skipped: by a rejected
 * write, or by a snapshot above the highest number. Two bounded maps remember those cases. Without
 * its entry, a write behind such a gap conflicts and the actor recovers again, unless it is the
 * first write of its incarnation and another writer has filled exactly that gap.
 */
final class Appender {
  private record Writer(String persistenceId, String writerId) {}

  private final CairnClient client;

  /** The highest number of each journal that was recovered and has not been written since. */
  private final Map<String, Long> recovered = BoundedMaps.create();

  /** The highest number known to each writer whose last atomic write was rejected. */
  private final Map<Writer, Long> beforeRejection = BoundedMaps.create();

  Appender(CairnClient client) {
    this.client = client;
  }

  /** Records the result of a recovery, and returns it. */
  long recovered(String persistenceId, long highest) {
    recovered.put(persistenceId, highest);
    return highest;
  }

  CompletionStage<Void> append(Batch batch) {
    Writer writer = new Writer(batch.persistenceId(), batch.writerId());
    Long remembered = beforeRejection.remove(writer);
    long after =
        remembered != null
            ? remembered
            : Math.min(
                batch.first() - 1, recovered.getOrDefault(batch.persistenceId(), Long.MAX_VALUE));
    return send(writer, batch.writes(), after)
        .thenAccept(highest -> {
          if (!batch.writes().isEmpty()) {
            recovered.remove(batch.persistenceId());
          }
          if (batch.endsWithRejection()) {
            beforeRejection.put(writer, highest);
          }
        });
  }

  /**
   * Sends the writes in as many requests as the limits demand. Returns the writer's new highest
   * number.
   */
  private CompletionStage<Long> send(Writer writer, List<AtomicWrite> writes, long after) {
    if (writes.isEmpty()) {
      return CompletableFuture.completedFuture(after);
    }
    int count = countThatFits(writes);
    AtomicWrite last = writes.get(count - 1);
    WriteRequest request =
        WriteRequest.newBuilder()
            .setPersistenceId(writer.persistenceId)
            .setWriterId(writer.writerId)
            .setAfter(after)
            .addAllAtomicWrites(writes.subList(0, count))
            .build();
    // Not the response's `highest`: after a retry, that may include another writer's events.
    long highest = last.getEvents(last.getEventsCount() - 1).getSequenceNumber();
    return client
        .write(request)
        .exceptionallyCompose(error -> resendAfterOwnEvent(request, error))
        .thenCompose(_ -> send(writer, writes.subList(count, writes.size()), highest));
  }

  /**
   * A writer has seen the latest event if it wrote that event. This covers the gaps that the plugin
   * is not told about, as when an event adapter throws.
   */
  private CompletionStage<WriteResponse> resendAfterOwnEvent(
      WriteRequest request, Throwable error) {
    long first = request.getAtomicWrites(0).getEvents(0).getSequenceNumber();
    Optional<Failure> conflict =
        CairnException.in(error)
            .map(CairnException::failure)
            .filter(failure -> failure.getReason() == Reason.REASON_CONFLICT)
            .filter(failure ->
                !failure.getWriterId().isEmpty()
                    && failure.getWriterId().equals(request.getWriterId()))
            .filter(failure -> failure.getHighest() < first);
    return conflict.isPresent()
        ? client.write(request.toBuilder().setAfter(conflict.get().getHighest()).build())
        : CompletableFuture.failedFuture(error);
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
