package cairn.client;

import cairn.api.v1.StoredEvent;

/** An event of a {@link ConsumedBatch}. To handle it once, store its key with its results. */
public record ConsumedEvent(String persistenceId, EventKey key, StoredEvent stored) {}
