package cairn.pekko.tck;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import cairn.pekko.support.Fixture;
import cairn.testing.TestCluster;
import com.typesafe.config.Config;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Function;
import org.apache.pekko.persistence.CapabilityFlag;
import org.apache.pekko.persistence.japi.journal.JavaJournalPerfSpec;
import org.apache.pekko.persistence.japi.journal.JavaJournalSpec;
import org.apache.pekko.persistence.japi.snapshot.JavaSnapshotStoreSpec;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.Timeout;
import org.scalatest.Args;
import org.scalatest.Reporter;
import org.scalatest.Suite;
import org.scalatest.events.TestFailed;
import org.scalatest.events.TestSucceeded;
import scala.Option;

/** Pekko's own specs, with every capability on. The base classes turn on all but metadata. */
class TckTest {
  @TestFactory
  List<DynamicTest> journalSpec() {
    return run(
        17,
        config ->
            new JavaJournalSpec(config) {
              @Override
              public CapabilityFlag supportsMetadata() {
                return CapabilityFlag.on();
              }
            });
  }

  @TestFactory
  List<DynamicTest> snapshotStoreSpec() {
    return run(
        13,
        config ->
            new JavaSnapshotStoreSpec(config) {
              @Override
              public CapabilityFlag supportsMetadata() {
                return CapabilityFlag.on();
              }
            });
  }

  @TestFactory
  @Tag("manual")
  @Timeout(600)
  List<DynamicTest> journalPerfSpec() {
    return run(
        20,
        config ->
            new JavaJournalPerfSpec(config) {
              @Override
              public CapabilityFlag supportsMetadata() {
                return CapabilityFlag.on();
              }
            });
  }

  /**
   * Runs a ScalaTest suite and reports its results to JUnit. Each suite needs a new cluster,
   * because all use the same ids.
   */
  private static List<DynamicTest> run(int expectedCount, Function<Config, Suite> suite) {
    List<DynamicTest> results = new CopyOnWriteArrayList<>();
    Reporter reporter =
        event -> {
          if (event instanceof TestSucceeded passed) {
            results.add(dynamicTest(passed.testName(), () -> {}));
          } else if (event instanceof TestFailed failed) {
            results.add(
                dynamicTest(
                    failed.testName(),
                    () -> {
                      throw new AssertionError(
                          failed.testName() + ": " + failed.message(),
                          failed.throwable().getOrElse(() -> null));
                    }));
          }
        };
    try (TestCluster cluster = TestCluster.start()) {
      // Scala's default arguments, by their names in the class file.
      Args args =
          new Args(
              reporter,
              Args.apply$default$2(),
              Args.apply$default$3(),
              Args.apply$default$4(),
              Option.empty(),
              Args.apply$default$6(),
              Args.apply$default$7(),
              false,
              Option.empty(),
              Option.empty());
      suite.apply(Fixture.config(cluster)).run(Option.empty(), args).waitUntilCompleted();
    }
    assertEquals(expectedCount, results.size(), "the number of cases that ran");
    return results;
  }
}
