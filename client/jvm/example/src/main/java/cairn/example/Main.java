package cairn.example;

import cairn.example.ShoppingCart.AddItem;
import cairn.example.ShoppingCart.CheckOut;
import cairn.example.ShoppingCart.Command;
import cairn.example.ShoppingCart.State;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.TimeoutException;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.actor.typed.ActorSystem;
import org.apache.pekko.actor.typed.Behavior;
import org.apache.pekko.actor.typed.Props;
import org.apache.pekko.actor.typed.SpawnProtocol;
import org.apache.pekko.actor.typed.javadsl.AskPattern;
import org.apache.pekko.japi.function.Function;
import org.apache.pekko.pattern.StatusReply;

/**
 * Fills two carts, restarts the actor system, checks the recovered carts out, and prints what the
 * projection saw.
 */
public final class Main implements AutoCloseable {
  private static final Duration TIMEOUT = Duration.ofSeconds(60);
  private static final List<String> CUSTOMERS = List.of("customer-1", "customer-2");

  private final ActorSystem<SpawnProtocol.Command> system =
      ActorSystem.create(SpawnProtocol.create(), "shop");

  private Main() {}

  /** Runs the example. */
  static void main() throws Exception {
    try (Main shop = new Main()) {
      shop.fillCarts();
    }
    IO.println("The actor system restarts, and the carts recover from Cairn.");
    try (Main shop = new Main()) {
      shop.checkOut();
    }
  }

  private void fillCarts() {
    for (String customer : CUSTOMERS) {
      ActorRef<Command> cart = spawn(new ShoppingCart(customer));
      ask(cart, replyTo -> new AddItem("socks", 2, replyTo));
      ask(cart, replyTo -> new AddItem("boots", 1, replyTo));
      IO.println(
          customer + " has " + ask(cart, replyTo -> new AddItem("socks", 1, replyTo)).items());
    }
  }

  private void checkOut() throws Exception {
    SalesProjection.createTables(system).toCompletableFuture().join();
    spawn(SalesProjection.create(system));

    Map<String, Integer> orders = new TreeMap<>();
    for (String customer : CUSTOMERS) {
      ActorRef<Command> cart = spawn(new ShoppingCart(customer));
      IO.println(
          customer + " checks out " + ask(cart, replyTo -> new AddItem("map", 1, replyTo)).items());
      orders.put(ShoppingCart.ENTITY_TYPE + "|" + customer, ask(cart, CheckOut::new).orders());
    }

    Instant deadline = Instant.now().plus(TIMEOUT);
    while (!SalesProjection.ordersByCart().entrySet().containsAll(orders.entrySet())) {
      if (Instant.now().isAfter(deadline)) {
        throw new TimeoutException("the projection has not seen the orders " + orders);
      }
      Thread.sleep(50);
    }
    IO.println("The projection's sales so far: " + SalesProjection.soldByItem());
  }

  private <T> ActorRef<T> spawn(Behavior<T> behavior) {
    return AskPattern.<SpawnProtocol.Command, ActorRef<T>>ask(
            system,
            replyTo -> new SpawnProtocol.Spawn<>(behavior, "", Props.empty(), replyTo),
            TIMEOUT,
            system.scheduler())
        .toCompletableFuture()
        .join();
  }

  private State ask(
      ActorRef<Command> cart, Function<ActorRef<StatusReply<State>>, Command> command) {
    return AskPattern.askWithStatus(cart, command, TIMEOUT, system.scheduler())
        .toCompletableFuture()
        .join();
  }

  @Override
  public void close() {
    system.terminate();
    system.getWhenTerminated().toCompletableFuture().join();
  }
}
