package cairn.pekko.journal;

import cairn.api.v1.ReadResponse;
import cairn.api.v1.StoredEvent;
import cairn.client.CairnClient;
import cairn.client.Cursor;
import cairn.pekko.internal.Clients;
import cairn.pekko.internal.Futures;
import cairn.pekko.internal.Payloads;
import cairn.pekko.internal.Revisions;
import cairn.pekko.internal.Sequencer;
import cairn.pekko.internal.Settings;
import com.typesafe.config.Config;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import org.apache.pekko.actor.ActorRef;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.actor.Terminated;
import org.apache.pekko.japi.pf.ReceiveBuilder;
import org.apache.pekko.persistence.AtomicWrite;
import org.apache.pekko.persistence.PersistentRepr;
import org.apache.pekko.persistence.journal.japi.AsyncWriteJournal;
import scala.PartialFunction;
import scala.concurrent.Future;
import scala.runtime.BoxedUnit;

/** The journal plugin, {@code cairn.journal}. */
@SuppressWarnings("unchecked") // Scala 3 gives an inherited method a raw type.
public final class CairnJournal extends AsyncWriteJournal {
  private final CairnClient client;
  private final Payloads payloads;
  private final boolean permanentDelete;

  /** An actor that restarts must see the write that it left in flight. */
  private final Sequencer sequencer = new Sequencer();

  /** The current incarnation of each live actor. Pekko calls the plugin with it as the sender. */
  private final Map<ActorRef, Writer> writers = new HashMap<>();

  /** Called by Pekko. */
  public CairnJournal(Config config, String path) {
    ActorSystem system = context().system();
    Settings settings = new Settings(config, path);
    permanentDelete = settings.read("permanent-delete", config::getBoolean);
    client = Clients.get(system, settings);
    payloads = new Payloads(system);
  }

  @Override
  public PartialFunction<Object, BoxedUnit> receivePluginInternal() {
    return ReceiveBuilder.create()
        .match(Terminated.class, terminated -> writers.remove(terminated.getActor()))
        .build()
        .onMessage();
  }

  @Override
  public Future<Iterable<Optional<Exception>>> doAsyncWriteMessages(
      Iterable<AtomicWrite> messages) {
    Batch batch = Batch.serialize(messages, payloads);
    Writer writer = writerOfSender(batch.persistenceId());
    return Futures.toScala(
        sequencer
            .run(batch.persistenceId(), () -> writer.append(batch))
            .thenApply(_ -> batch.rejections()));
  }

  @Override
  public Future<Long> doAsyncReadHighestSequenceNr(String persistenceId, long fromSequenceNr) {
    return Futures.toScala(sequencer.run(persistenceId, newWriter(persistenceId)::recover));
  }

  private Writer writerOfSender(String persistenceId) {
    Writer known = writers.get(sender());
    return known != null && known.persistenceId.equals(persistenceId)
        ? known
        : newWriter(persistenceId);
  }

  private Writer newWriter(String persistenceId) {
    Writer writer = new Writer(client, persistenceId);
    ActorRef actor = sender();
    if (actor != context().system().deadLetters() && writers.put(actor, writer) == null) {
      context().watch(actor);
    }
    return writer;
  }

  @Override
  public Future<Void> doAsyncDeleteMessagesTo(String persistenceId, long toSequenceNr) {
    // The bound is fixed before any later write, so that neither the deletion nor its retry takes
    // later events.
    return Futures.toScalaVoid(
        sequencer
            .run(persistenceId, () -> client.highest(persistenceId))
            .thenCompose(known ->
                Math.min(toSequenceNr, known.getHighest()) > 0
                    ? client.deleteTo(persistenceId, toSequenceNr, permanentDelete, known)
                    : CompletableFuture.completedFuture(null)));
  }

  @Override
  public Future<Void> doAsyncReplayMessages(
      String persistenceId,
      long fromSequenceNr,
      long toSequenceNr,
      long max,
      Consumer<PersistentRepr> callback) {
    Cursor<ReadResponse> cursor = client.read(persistenceId, fromSequenceNr, toSequenceNr, max);
    CompletableFuture<Void> done = new CompletableFuture<>();
    replay(cursor, stored -> callback.accept(toRepr(persistenceId, stored)), done);
    return Futures.toScala(done);
  }

  private static void replay(
      Cursor<ReadResponse> cursor, Consumer<StoredEvent> callback, CompletableFuture<Void> done) {
    cursor
        .next()
        .thenAccept(page -> {
          if (page.isEmpty()) {
            done.complete(null);
          } else {
            page.get().getEventsList().forEach(callback);
            replay(cursor, callback, done);
          }
        })
        .exceptionally(error -> {
          cursor.close();
          done.completeExceptionally(error);
          return null;
        });
  }

  private PersistentRepr toRepr(String persistenceId, StoredEvent stored) {
    if (Revisions.isRevision(stored.getEvent())) {
      throw Revisions.collision(persistenceId);
    }
    return payloads.toRepr(persistenceId, stored, null);
  }
}
