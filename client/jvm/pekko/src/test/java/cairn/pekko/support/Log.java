package cairn.pekko.support;

import cairn.testing.Eventually;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletionStage;
import org.apache.pekko.actor.typed.ActorRef;
import org.apache.pekko.actor.typed.ActorSystem;
import org.apache.pekko.actor.typed.javadsl.AskPattern;
import org.apache.pekko.persistence.typed.PersistenceId;
import org.apache.pekko.persistence.typed.javadsl.CommandHandler;
import org.apache.pekko.persistence.typed.javadsl.EventHandler;
import org.apache.pekko.persistence.typed.javadsl.EventSourcedBehavior;
import org.apache.pekko.persistence.typed.javadsl.RetentionCriteria;

/**
 * A typed actor whose state is all its events, joined. Its entity type is the tag of its events. It
 * has no supervisor, so a failed persist stops it for good.
 */
public final class Log extends EventSourcedBehavior<Log.Append, String, String> {
  /** Persists the events atomically, and replies with the state. */
  public record Append(List<String> events, ActorRef<String> replyTo) {}

  private final RetentionCriteria retention;

  public Log(String persistenceId, RetentionCriteria retention) {
    super(PersistenceId.ofUniqueId(persistenceId));
    this.retention = retention;
  }

  public Log(String persistenceId) {
    this(persistenceId, RetentionCriteria.disabled());
  }

  public static CompletionStage<String> append(
      ActorSystem<?> system, ActorRef<Append> log, String... events) {
    return AskPattern.ask(
        log,
        replyTo -> new Append(List.of(events), replyTo),
        Eventually.DEADLINE,
        system.scheduler());
  }

  /** Appends "from,", and so on up to "to,", each after the reply to the one before. */
  public static CompletionStage<String> count(
      ActorSystem<?> system, ActorRef<Append> log, int from, int to) {
    CompletionStage<String> first = append(system, log, from + ",");
    return from == to ? first : first.thenCompose(_ -> count(system, log, from + 1, to));
  }

  @Override
  public String emptyState() {
    return "";
  }

  @Override
  public CommandHandler<Append, String, String> commandHandler() {
    return (_, command) ->
        Effect().persist(command.events).thenReply(command.replyTo, next -> next);
  }

  @Override
  public EventHandler<String, String> eventHandler() {
    return String::concat;
  }

  @Override
  public RetentionCriteria retentionCriteria() {
    return retention;
  }

  @Override
  public Set<String> tagsFor(String event) {
    return Set.of(persistenceId().entityTypeHint());
  }
}
