package cairn.example;

import java.util.Map;
import java.util.TreeMap;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.pattern.StatusReply;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.Effect;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.apache.pekko.persistence.typed.javadsl.RetentionCriteria;

/** An ordinary event-sourced actor. Nothing in it refers to Cairn. */
final class ShoppingCart
    extends EventSourcedBehavior<ShoppingCart.Command, ShoppingCart.Event, ShoppingCart.State> {
  static final String ENTITY_TYPE = "ShoppingCart";

  /** Marks what is serialized as JSON. */
  interface Stored {}

  sealed interface Command {}

  record AddItem(String item, int quantity, ActorRef<StatusReply<State>> replyTo)
      implements Command {}

  record CheckOut(ActorRef<StatusReply<State>> replyTo) implements Command {}

  sealed interface Event extends Stored {}

  record ItemAdded(String item, int quantity) implements Event {}

  record CheckedOut(Map<String, Integer> items, int order) implements Event {}

  record State(Map<String, Integer> items, int orders) implements Stored {}

  ShoppingCart(String customer) {
    super(PersistenceId.of(ENTITY_TYPE, customer));
  }

  @Override
  public State emptyState() {
    return new State(Map.of(), 0);
  }

  @Override
  public CommandHandler<Command, Event, State> commandHandler() {
    return newCommandHandlerBuilder()
        .forAnyState()
        .onCommand(AddItem.class, this::addItem)
        .onCommand(CheckOut.class, this::checkOut)
        .build();
  }

  private Effect<Event, State> addItem(AddItem command) {
    return command.quantity < 1
        ? Effect().reply(command.replyTo, StatusReply.error("the quantity must be positive"))
        : Effect()
            .persist(new ItemAdded(command.item, command.quantity))
            .thenReply(command.replyTo, StatusReply::success);
  }

  private Effect<Event, State> checkOut(State state, CheckOut command) {
    return state.items.isEmpty()
        ? Effect().reply(command.replyTo, StatusReply.error("the cart is empty"))
        : Effect()
            .persist(new CheckedOut(state.items, state.orders + 1))
            .thenReply(command.replyTo, StatusReply::success);
  }

  @Override
  public EventHandler<State, Event> eventHandler() {
    return newEventHandlerBuilder()
        .forAnyState()
        .onEvent(
            ItemAdded.class,
            (state, event) -> {
              Map<String, Integer> items = new TreeMap<>(state.items);
              items.merge(event.item, event.quantity, Integer::sum);
              return new State(items, state.orders);
            })
        .onEvent(CheckedOut.class, event -> new State(Map.of(), event.order))
        .build();
  }

  @Override
  public RetentionCriteria retentionCriteria() {
    return RetentionCriteria.snapshotEvery(2, 2);
  }
}
