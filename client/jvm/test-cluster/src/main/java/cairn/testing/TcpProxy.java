package cairn.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;

/** A load balancer without health checks: it gives each connection to the next backend. */
public final class TcpProxy implements AutoCloseable {
  private final ServerSocket listener;
  private final AtomicInteger connections = new AtomicInteger();

  /** Listens on a free loopback port. The first connection goes to the first backend. */
  public TcpProxy(List<String> backends) {
    try {
      listener = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    Thread.startVirtualThread(() -> accept(backends));
  }

  /** The address that clients connect to. */
  public String endpoint() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  /** The number of connections so far. */
  public int connections() {
    return connections.get();
  }

  private void accept(List<String> backends) {
    try {
      while (true) {
        Socket client = listener.accept();
        String backend = backends.get(connections.getAndIncrement() % backends.size());
        Thread.startVirtualThread(() -> forward(client, backend.split(":")));
      }
    } catch (IOException _) {
      // The proxy is closed.
    }
  }

  private static void forward(Socket client, String[] backend) {
    try (client;
        Socket server = new Socket(backend[0], Integer.parseInt(backend[1]))) {
      Thread.startVirtualThread(() -> copy(client, server));
      copy(server, client);
    } catch (IOException _) {
      // The backend is down, which the client sees as a closed connection.
    }
  }

  private static void copy(Socket from, Socket to) {
    try (to) {
      to.setTcpNoDelay(true);
      from.getInputStream().transferTo(to.getOutputStream());
    } catch (IOException _) {
      // One side has closed the connection.
    }
  }

  @Override
  public void close() {
    try {
      listener.close();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
