package cairn.pekko.projection;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.concurrent.Callable;
import org.apache.pekko.japi.function.Function;
import org.apache.pekko.projection.jdbc.JdbcSession;

/** A transaction of a projection that records its events in the table {@code seen}. */
public final class Session implements JdbcSession {
  private final Connection connection;

  public Session(Callable<Connection> connect) {
    try {
      connection = connect.call();
      connection.setAutoCommit(false);
    } catch (Exception error) {
      throw new IllegalStateException(error);
    }
  }

  public void see(String persistenceId, long sequenceNr) {
    try (PreparedStatement insert =
        connection.prepareStatement("INSERT INTO seen (id, sequence_nr) VALUES (?, ?)")) {
      insert.setString(1, persistenceId);
      insert.setLong(2, sequenceNr);
      insert.execute();
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }

  @Override
  public <R> R withConnection(Function<Connection, R> action) throws Exception {
    return action.apply(connection);
  }

  @Override
  public void commit() throws SQLException {
    connection.commit();
  }

  @Override
  public void rollback() throws SQLException {
    connection.rollback();
  }

  @Override
  public void close() throws SQLException {
    connection.close();
  }
}
