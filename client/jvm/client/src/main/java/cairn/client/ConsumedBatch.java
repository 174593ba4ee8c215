package cairn.client;

import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.ConsumeResponse;
import cairn.api.v1.ConsumedJournal;
import cairn.api.v1.StoredEvent;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * Events that a consumer group has given to this member. Answer once, from any thread. Further
 * answers do nothing, and neither does one for a batch that the group has taken back.
 */
public final class ConsumedBatch {
  /** The group keeps only the start of an error. */
  private static final int ERROR_CHARS_MAX = 1000;

  private final ConsumeResponse response;
  private final Consumer<ConsumeRequest> send;
  private final AtomicBoolean isAnswered = new AtomicBoolean();

  ConsumedBatch(ConsumeResponse response, Consumer<ConsumeRequest> send) {
    this.response = response;
    this.send = send;
  }

  /** The events of each persistence id, in order. No other unanswered batch has these ids. */
  public List<ConsumedJournal> journals() {
    return response.getJournalsList();
  }

  /** The same events in the same order, each with its key. */
  public List<ConsumedEvent> events() {
    List<ConsumedEvent> events = new ArrayList<>();
    for (ConsumedJournal journal : journals()) {
      for (int index = 0; index < journal.getEventsCount(); index++) {
        StoredEvent stored = journal.getEvents(index);
        long generation = journal.getGenerationsCount() == 0 ? 0 : journal.getGenerations(index);
        EventKey key = new EventKey(generation, stored.getPosition());
        events.add(new ConsumedEvent(journal.getPersistenceId(), key, stored));
      }
    }
    return events;
  }

  /** The assignment epoch. It rises whenever slices move between members, and never falls. */
  public long epoch() {
    return response.getEpoch();
  }

  /** Reports that every event is processed. */
  public void ack() {
    answer(ConsumeRequest.newBuilder().setAck(response.getBatchId()));
  }

  /** Has the events delivered again, in smaller batches. Operators see the error. */
  public void fail(String error) {
    answer(
        ConsumeRequest.newBuilder()
            .setFail(
                ConsumeRequest.Fail.newBuilder()
                    .setBatchId(response.getBatchId())
                    .setError(error.substring(0, Math.min(error.length(), ERROR_CHARS_MAX)))));
  }

  private void answer(ConsumeRequest.Builder request) {
    if (!isAnswered.getAndSet(true)) {
      send.accept(request.build());
    }
  }
}
