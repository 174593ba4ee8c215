package cairn.pekko.snapshot;

import cairn.api.v1.Payload;
import cairn.api.v1.SnapshotCriteria;
import cairn.api.v1.SnapshotHeader;
import cairn.api.v1.SnapshotInfo;
import cairn.client.CairnClient;
import cairn.client.Snapshot;
import cairn.pekko.internal.Clients;
import cairn.pekko.internal.Futures;
import cairn.pekko.internal.Payloads;
import cairn.pekko.internal.Sequencer;
import cairn.pekko.internal.Settings;
import com.typesafe.config.Config;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.Supplier;
import org.apache.pekko.actor.ActorSystem;
import org.apache.pekko.japi.pf.ReceiveBuilder;
import org.apache.pekko.persistence.SaveSnapshotFailure;
import org.apache.pekko.persistence.SelectedSnapshot;
import org.apache.pekko.persistence.SnapshotMetadata;
import org.apache.pekko.persistence.SnapshotSelectionCriteria;
import org.apache.pekko.persistence.snapshot.japi.SnapshotStore;
import scala.PartialFunction;
import scala.concurrent.Future;
import scala.runtime.BoxedUnit;

/** The snapshot store plugin, {@code cairn.snapshot}. */
@SuppressWarnings("unchecked") // Scala 3 gives an inherited method a raw type.
public final class CairnSnapshotStore extends SnapshotStore {
  private final CairnClient client;
  private final Payloads payloads;

  /** Of two saves at one sequence number, the later one must win. */
  private final Sequencer sequencer = new Sequencer();

  private SnapshotMetadata failedSave;

  /** Called by Pekko. */
  public CairnSnapshotStore(Config config, String path) {
    ActorSystem system = context().system();
    client = Clients.get(system, new Settings(config, path));
    payloads = new Payloads(system);
  }

  @Override
  public PartialFunction<Object, BoxedUnit> receivePluginInternal() {
    return ReceiveBuilder.create()
        .match(SaveSnapshotFailure.class, failure -> failedSave = failure.metadata())
        .build()
        .onMessage();
  }

  @Override
  public Future<Optional<SelectedSnapshot>> doLoadAsync(
      String persistenceId, SnapshotSelectionCriteria criteria) {
    return Futures.toScala(
        sequencer
            .run(persistenceId, () -> client.loadSnapshot(persistenceId, toCriteria(criteria)))
            .thenApply(found -> found.map(this::deserialize)));
  }

  @Override
  public Future<Void> doSaveAsync(SnapshotMetadata metadata, Object snapshot) {
    return Futures.toScalaVoid(serializeAndSave(metadata, snapshot));
  }

  private CompletionStage<?> serializeAndSave(SnapshotMetadata metadata, Object snapshot) {
    SnapshotHeader.Builder header =
        SnapshotHeader.newBuilder()
            .setPersistenceId(metadata.persistenceId())
            .setSequenceNumber(metadata.sequenceNr())
            .setTimestamp(metadata.timestamp());
    Payload payload;
    try {
      // Right away, because a classic actor's state may be mutable.
      payload = payloads.serialize(snapshot);
      if (metadata.metadata().isDefined()) {
        header.setMetadata(payloads.serialize(metadata.metadata().get()));
      }
    } catch (Exception unserializable) {
      return CompletableFuture.failedFuture(unserializable);
    }
    header.setSerializerId(payload.getSerializerId()).setManifest(payload.getManifest());
    return sequencer.run(
        metadata.persistenceId(), () -> client.saveSnapshot(header.build(), payload.getData()));
  }

  @Override
  public Future<Void> doDeleteAsync(SnapshotMetadata metadata) {
    // Pekko deletes the remains of a failed save. Saves are atomic here, so that could only hit an
    // earlier, good snapshot.
    if (metadata == failedSave) {
      failedSave = null;
      return Future.successful(null);
    }
    long number = metadata.sequenceNr();
    long timestamp = metadata.timestamp();
    boolean anyTime = timestamp == 0;
    return doDeleteAsync(
        metadata.persistenceId(),
        new SnapshotSelectionCriteria(
            number,
            anyTime ? Long.MAX_VALUE : timestamp,
            number,
            anyTime ? Long.MIN_VALUE : timestamp));
  }

  @Override
  public Future<Void> doDeleteAsync(String persistenceId, SnapshotSelectionCriteria criteria) {
    return Futures.toScalaVoid(
        sequencer.run(
            persistenceId, () -> client.deleteSnapshots(persistenceId, toCriteria(criteria))));
  }

  private SelectedSnapshot deserialize(Snapshot snapshot) {
    SnapshotInfo info = snapshot.info();
    SnapshotMetadata metadata =
        new SnapshotMetadata(
            info.getPersistenceId(), info.getSequenceNumber(), info.getTimestamp());
    Payload payload =
        Payload.newBuilder()
            .setSerializerId(info.getSerializerId())
            .setManifest(info.getManifest())
            .setData(snapshot.data())
            .build();
    Supplier<String> subject =
        () -> Payloads.name("snapshot", info.getPersistenceId(), info.getSequenceNumber(), null);
    return new SelectedSnapshot(
        info.hasMetadata()
            ? metadata.withMetadata(payloads.deserialize(info.getMetadata(), subject))
            : metadata,
        payloads.deserialize(payload, subject));
  }

  private static SnapshotCriteria toCriteria(SnapshotSelectionCriteria criteria) {
    // Cairn refuses negative numbers. An upper bound such as `lastSequenceNr - 100` must match
    // nothing.
    boolean none = criteria.maxSequenceNr() < 0;
    return SnapshotCriteria.newBuilder()
        .setSequenceNumberMin(none ? 1 : Math.max(criteria.minSequenceNr(), 0))
        .setSequenceNumberMax(none ? 0 : criteria.maxSequenceNr())
        .setTimestampMin(criteria.minTimestamp())
        .setTimestampMax(criteria.maxTimestamp())
        .build();
  }
}
