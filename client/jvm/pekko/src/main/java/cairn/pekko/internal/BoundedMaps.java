package cairn.pekko.internal;

import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;

/** Memory about actors, of whose end the plugins are never told. */
public final class BoundedMaps {
  private static final int ENTRIES_MAX = 65_536;

  private BoundedMaps() {}

  /** A thread-safe map that drops its least recently used entry when it is full. */
  public static <K, V> Map<K, V> create() {
    return Collections.synchronizedMap(
        new LinkedHashMap<>(16, 0.75f, true) {
          private static final long serialVersionUID = 1;

          @Override
          protected boolean removeEldestEntry(Map.Entry<K, V> eldest) {
            return size() > ENTRIES_MAX;
          }
        });
  }
}
