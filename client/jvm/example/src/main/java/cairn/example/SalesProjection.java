package cairn.example;

import cairn.pekko.query.javadsl.CairnReadJournal;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletionStage;
import org.apache.pekko.actor.typed.ActorSystem;
import org.apache.pekko.actor.typed.Behavior;
import org.apache.pekko.japi.function.Function;
import org.apache.pekko.persistence.query.typed.EventEnvelope;
import org.apache.pekko.projection.ProjectionBehavior;
import org.apache.pekko.projection.ProjectionId;
import org.apache.pekko.projection.eventsourced.javadsl.EventSourcedProvider;
import org.apache.pekko.projection.jdbc.JdbcSession;
import org.apache.pekko.projection.jdbc.javadsl.JdbcHandler;
import org.apache.pekko.projection.jdbc.javadsl.JdbcProjection;

/**
 * Records every sale exactly once in a SQL table. The database is in memory, so each run rebuilds
 * it from Cairn.
 */
final class SalesProjection
    extends JdbcHandler<EventEnvelope<ShoppingCart.Event>, SalesProjection.Session> {
  private static final String URL = "jdbc:h2:mem:shop;DB_CLOSE_DELAY=-1";

  static CompletionStage<?> createTables(ActorSystem<?> system) throws SQLException {
    try (Connection connection = DriverManager.getConnection(URL);
        Statement statement = connection.createStatement()) {
      statement.execute(
          "CREATE TABLE sales (cart VARCHAR, order_number INT, item VARCHAR, quantity INT)");
    }
    return JdbcProjection.createTablesIfNotExists(Session::open, system);
  }

  static Behavior<ProjectionBehavior.Command> create(ActorSystem<?> system) {
    var events =
        EventSourcedProvider.<ShoppingCart.Event>eventsBySlices(
            system, CairnReadJournal.IDENTIFIER, ShoppingCart.ENTITY_TYPE, 0, 1023);
    return ProjectionBehavior.create(
        JdbcProjection.exactlyOnce(
            ProjectionId.of("sales", "0-1023"),
            events,
            Session::open,
            SalesProjection::new,
            system));
  }

  @Override
  public void process(Session session, EventEnvelope<ShoppingCart.Event> envelope)
      throws SQLException {
    if (envelope.event() instanceof ShoppingCart.CheckedOut checkout) {
      try (PreparedStatement insert =
          session.connection.prepareStatement("INSERT INTO sales VALUES (?, ?, ?, ?)")) {
        for (Map.Entry<String, Integer> line : checkout.items().entrySet()) {
          insert.setString(1, envelope.persistenceId());
          insert.setInt(2, checkout.order());
          insert.setString(3, line.getKey());
          insert.setInt(4, line.getValue());
          insert.execute();
        }
      }
    }
  }

  static Map<String, Integer> soldByItem() throws SQLException {
    return query("SELECT item, sum(quantity) FROM sales GROUP BY item");
  }

  static Map<String, Integer> ordersByCart() throws SQLException {
    return query("SELECT cart, max(order_number) FROM sales GROUP BY cart");
  }

  private static Map<String, Integer> query(String sql) throws SQLException {
    try (Connection connection = DriverManager.getConnection(URL);
        Statement statement = connection.createStatement();
        ResultSet rows = statement.executeQuery(sql)) {
      Map<String, Integer> result = new TreeMap<>();
      while (rows.next()) {
        result.put(rows.getString(1), rows.getInt(2));
      }
      return result;
    }
  }

  /** One transaction, which stores the rows together with the offset. */
  record Session(Connection connection) implements JdbcSession {
    static Session open() {
      try {
        Connection connection = DriverManager.getConnection(URL);
        connection.setAutoCommit(false);
        return new Session(connection);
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
}
