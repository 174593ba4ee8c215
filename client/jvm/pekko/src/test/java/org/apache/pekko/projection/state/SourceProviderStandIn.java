package org.apache.pekko.projection.state;

import org.apache.pekko.NotUsed;
import org.apache.pekko.persistence.query.DurableStateChange;
import org.apache.pekko.persistence.query.Offset;
import org.apache.pekko.persistence.query.UpdatedDurableState;
import org.apache.pekko.persistence.query.typed.javadsl.DurableStateStoreBySliceQuery;
import org.apache.pekko.stream.javadsl.Source;

/** Calls a store from the package of Projection's source provider, and throws as that does. */
public final class SourceProviderStandIn {
  private SourceProviderStandIn() {}

  public static <A> Source<A, NotUsed> valuesBySlices(
      DurableStateStoreBySliceQuery<A> store, String entityType) {
    return store
        .changesBySlices(entityType, 0, 1023, Offset.noOffset())
        .map((DurableStateChange<A> change) -> ((UpdatedDurableState<A>) change).value());
  }
}
