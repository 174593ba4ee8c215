package cairn.pekko.query;

import cairn.pekko.query.javadsl.CairnReadJournal;
import com.typesafe.config.Config;
import org.apache.pekko.actor.ExtendedActorSystem;
import org.apache.pekko.persistence.query.javadsl.CurrentLastSequenceNumberByPersistenceIdQuery;

/** Adds an interface that older versions of Pekko lack. They never load this class. */
final class WithLastSequenceNumber {
  static final String INTERFACE =
      "org.apache.pekko.persistence.query.javadsl.CurrentLastSequenceNumberByPersistenceIdQuery";

  private WithLastSequenceNumber() {}

  static CairnReadJournal forJava(ExtendedActorSystem system, Config config, String path) {
    return new ForJava(system, config, path);
  }

  static cairn.pekko.query.scaladsl.CairnReadJournal forScala(CairnReadJournal delegate) {
    return new ForScala(delegate);
  }

  private static final class ForJava extends CairnReadJournal
      implements CurrentLastSequenceNumberByPersistenceIdQuery {
    ForJava(ExtendedActorSystem system, Config config, String path) {
      super(system, config, path);
    }
  }

  private static final class ForScala extends cairn.pekko.query.scaladsl.CairnReadJournal
      implements org.apache.pekko.persistence.query.scaladsl
          .CurrentLastSequenceNumberByPersistenceIdQuery {
    ForScala(CairnReadJournal delegate) {
      super(delegate);
    }
  }
}
