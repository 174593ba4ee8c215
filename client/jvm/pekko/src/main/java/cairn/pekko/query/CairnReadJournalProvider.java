package cairn.pekko.query;

import com.typesafe.config.Config;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.persistence.query.ReadJournalProvider;

/** The read journal plugin, {@code cairn.query}. */
public final class CairnReadJournalProvider implements ReadJournalProvider {
  private final cairn.pekko.query.javadsl.CairnReadJournal java;

  /** Called by Pekko. */
  public CairnReadJournalProvider(ExtendedActorSystem system, Config config, String path) {
    java = new cairn.pekko.query.javadsl.CairnReadJournal(system, config, path);
  }

  @Override
  public cairn.pekko.query.scaladsl.CairnReadJournal scaladslReadJournal() {
    return new cairn.pekko.query.scaladsl.CairnReadJournal(java);
  }

  @Override
  public cairn.pekko.query.javadsl.CairnReadJournal javadslReadJournal() {
    return java;
  }
}
