package cairn.pekko.query;

import com.typesafe.config.Config;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.persistence.query.ReadJournalProvider;

/** The read journal plugin, {@code cairn.query}. */
public final class CairnReadJournalProvider implements ReadJournalProvider {
  private final cairn.pekko.query.javadsl.CairnReadJournal java;
  private final cairn.pekko.query.scaladsl.CairnReadJournal scala;

  /** Called by Pekko. */
  public CairnReadJournalProvider(ExtendedActorSystem system, Config config, String path) {
    // BEGIN Pekko only
    if (system.dynamicAccess().classIsOnClasspath(WithLastSequenceNumber.INTERFACE)) {
      java = WithLastSequenceNumber.forJava(system, config, path);
      scala = WithLastSequenceNumber.forScala(java);
      return;
    }
    // END Pekko only
    java = new cairn.pekko.query.javadsl.CairnReadJournal(system, config, path);
    scala = new cairn.pekko.query.scaladsl.CairnReadJournal(java);
  }

  @Override
  public cairn.pekko.query.scaladsl.CairnReadJournal scaladslReadJournal() {
    return scala;
  }

  @Override
  public cairn.pekko.query.javadsl.CairnReadJournal javadslReadJournal() {
    return java;
  }
}
