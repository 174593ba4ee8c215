package cairn.pekko.state.scaladsl;

import cairn.pekko.internal.Futures;
import cairn.pekko.internal.Slices;
import org.apache.pekko.Done;
import org.apache.pekko.NotUsed;
import org.apache.pekko.persistence.query.DurableStateChange;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.scaladsl.DurableStateStorePagedPersistenceIdsQuery;
import org.apache.pekko.persistence.query.scaladsl.DurableStateStoreQuery;
import org.apache.pekko.persistence.query.typed.scaladsl.DurableStateStoreBySliceQuery;
import org.apache.pekko.persistence.state.scaladsl.DurableStateUpdateStore;
import org.apache.pekko.persistence.state.scaladsl.GetObjectResult;
import org.apache.pekko.stream.scaladsl.Source;
import scala.Option;
import scala.collection.immutable.Range;
import scala.collection.immutable.Seq;
import scala.concurrent.Future;
import scala.jdk.javaapi.OptionConverters;

/**
 * The durable state store for Scala. It behaves as {@link
 * cairn.pekko.state.javadsl.CairnDurableStateStore} does.
 */
public final class CairnDurableStateStore<A>
    implements DurableStateUpdateStore<A>,
        DurableStateStoreQuery<A>,
        DurableStateStoreBySliceQuery<A>,
        DurableStateStorePagedPersistenceIdsQuery<A> {

  /** The plugin's path in the configuration. */
  public static final String Identifier =
      cairn.pekko.state.javadsl.CairnDurableStateStore.IDENTIFIER;

  private final cairn.pekko.state.javadsl.CairnDurableStateStore<A> delegate;

  /** Use {@code DurableStateStoreRegistry.durableStateStoreFor} instead. */
  public CairnDurableStateStore(cairn.pekko.state.javadsl.CairnDurableStateStore<A> delegate) {
    this.delegate = delegate;
  }

  @Override
  public Future<GetObjectResult<A>> getObject(String persistenceId) {
    return Futures.toScala(delegate.getObject(persistenceId).thenApply(result -> result.toScala()));
  }

  @Override
  public Future<Done> upsertObject(String persistenceId, long revision, A value, String tag) {
    return Futures.toScala(delegate.upsertObject(persistenceId, revision, value, tag));
  }

  @Override
  public Future<Done> deleteObject(String persistenceId, long revision) {
    return Futures.toScala(delegate.deleteObject(persistenceId, revision));
  }

  @Override
  @SuppressWarnings("deprecation")
  public Future<Done> deleteObject(String persistenceId) {
    return Futures.toScala(delegate.deleteObject(persistenceId));
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> currentChanges(String tag, Offset offset) {
    return delegate.currentChanges(tag, offset).asScala();
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> changes(String tag, Offset offset) {
    return delegate.changes(tag, offset).asScala();
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> currentChangesBySlices(
      String entityType, int minSlice, int maxSlice, Offset offset) {
    return delegate.currentChangesBySlices(entityType, minSlice, maxSlice, offset).asScala();
  }

  @Override
  public Source<DurableStateChange<A>, NotUsed> changesBySlices(
      String entityType, int minSlice, int maxSlice, Offset offset) {
    return delegate.changesBySlices(entityType, minSlice, maxSlice, offset).asScala();
  }

  @Override
  public int sliceForPersistenceId(String persistenceId) {
    return delegate.sliceForPersistenceId(persistenceId);
  }

  @Override
  public Seq<Range> sliceRanges(int numberOfRanges) {
    return Slices.toScala(delegate.sliceRanges(numberOfRanges));
  }

  @Override
  public Source<String, NotUsed> currentPersistenceIds(Option<String> afterId, long limit) {
    return delegate.currentPersistenceIds(OptionConverters.toJava(afterId), limit).asScala();
  }
}
