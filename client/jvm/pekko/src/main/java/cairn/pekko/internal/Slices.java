package cairn.pekko.internal;

import java.util.List;
import org.apache.pekko.japi.Pair;
import scala.collection.immutable.Range;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;

/** Converts ranges of slices for the Scala API. */
public final class Slices {
  private Slices() {}

  public static Seq<Range> toScala(List<Pair<Integer, Integer>> ranges) {
    return CollectionConverters.asScala(
            ranges.stream()
                .<Range>map(range -> new Range.Inclusive(range.first(), range.second(), 1))
                .toList())
        .toVector();
  }
}
