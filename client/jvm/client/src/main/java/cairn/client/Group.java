package cairn.client;

import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.ConsumersGrpc;
import cairn.api.v1.CreateGroupRequest;
import cairn.api.v1.CreateGroupResponse;
import cairn.api.v1.DeleteGroupRequest;
import cairn.api.v1.GroupSettings;
import cairn.api.v1.GroupStart;
import cairn.api.v1.ListGroupsRequest;
import cairn.api.v1.Reason;
import cairn.api.v1.RedeliverRequest;
import cairn.api.v1.RetryParkedRequest;
import cairn.api.v1.RetryParkedResponse;
import cairn.api.v1.SeekGroupRequest;
import cairn.api.v1.SetPausedRequest;
import cairn.api.v1.SkipEventRequest;
import cairn.api.v1.UpdateGroupRequest;
import cairn.shaded.io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * Administers one consumer group. Returned by {@link CairnClient#group}.
 *
 * <p>Every call but {@link #describe} needs the role {@code admin}, and fails with an {@link
 * UnknownOutcomeException} if it may have been applied. Every call but {@code create} fails with
 * NOT_FOUND if the group does not exist.
 */
public final class Group {
  private final Scheduler scheduler;
  private final String name;

  Group(Scheduler scheduler, String name) {
    this.scheduler = scheduler;
    this.name = name;
  }

  /** Creates the group before the first event. See {@link #create(GroupSettings, GroupStart)}. */
  public CompletionStage<Boolean> create(GroupSettings settings) {
    return create(settings, GroupStart.newBuilder().setBeginning(true).build());
  }

  /**
   * Creates the group. Returns false if it exists with the same settings, possibly from an earlier
   * attempt of this call. It then keeps its progress. Other settings are a CONFLICT.
   */
  public CompletionStage<Boolean> create(GroupSettings settings, GroupStart start) {
    return change(
        "creation of",
        ConsumersGrpc.getCreateMethod(),
        CreateGroupRequest.newBuilder()
            .setChangeId(newChangeId())
            .setGroup(name)
            .setSettings(settings)
            .setStart(start)
            .build(),
        CreateGroupResponse::getCreated);
  }

  /**
   * Reads the group's settings, state, members, lag and parked ids. Fails with NOT_FOUND also if
   * the caller may not see the group.
   */
  public CompletionStage<ConsumerGroup> describe() {
    if (name.isEmpty()) {
      return CairnClient.notSent(Reason.REASON_INVALID, "the group's name is empty");
    }
    return list(scheduler, description("description of"), name, List::getFirst);
  }

  /**
   * Changes the limits of {@link GroupSettings} that are not zero. The group keeps its progress,
   * and its members join again by themselves.
   */
  public CompletionStage<Void> setLimits(Duration ackTimeout, int attemptsMax, int parkedMax) {
    // Rounding down to 0 would leave the limit as it is, where the node should refuse it.
    long millis = ackTimeout.isZero() ? 0 : Math.max(1, TimeUnit.MILLISECONDS.convert(ackTimeout));
    return change(
        "update of",
        ConsumersGrpc.getUpdateMethod(),
        UpdateGroupRequest.newBuilder()
            .setChangeId(newChangeId())
            .setGroup(name)
            .setAckTimeoutMillis(millis)
            .setAttemptsMax(attemptsMax)
            .setParkedMax(parkedMax)
            .build());
  }

  /**
   * Moves the group forward or back, and releases its parked ids. Its members join again by
   * themselves.
   */
  public CompletionStage<Void> seek(GroupStart to) {
    return change(
        "seek of",
        ConsumersGrpc.getSeekMethod(),
        SeekGroupRequest.newBuilder().setChangeId(newChangeId()).setGroup(name).setTo(to).build());
  }

  /**
   * Delivers the waiting events of a parked id again. Returns false if it is not parked, possibly
   * because an earlier attempt of this call has released it.
   */
  public CompletionStage<Boolean> retry(String persistenceId) {
    return withId(persistenceId, () -> release(persistenceId, released -> released > 0));
  }

  /** Like {@link #retry}, for every parked id. Returns how many the last attempt has released. */
  public CompletionStage<Integer> retryAll() {
    return release("", released -> released);
  }

  private <T> CompletionStage<T> release(String persistenceId, Function<Integer, T> result) {
    return change(
        "retry in",
        ConsumersGrpc.getRetryMethod(),
        RetryParkedRequest.newBuilder().setGroup(name).setPersistenceId(persistenceId).build(),
        result.compose(RetryParkedResponse::getReleased));
  }

  /**
   * Drops the event at which an id is parked or failing, as {@link #describe} lists it, and
   * delivers its later ones. The event stays in its journal.
   *
   * <p>Fails with NOT_FOUND if the id does not wait at this event, so a repeated call drops no
   * second one. After a lost attempt, which may have skipped it, that is an unknown outcome.
   */
  public CompletionStage<Void> skip(String persistenceId, long sequenceNumber) {
    return withId(
        persistenceId,
        () ->
            change(
                "skip in",
                ConsumersGrpc.getSkipMethod(),
                SkipEventRequest.newBuilder()
                    .setGroup(name)
                    .setPersistenceId(persistenceId)
                    .setSequenceNumber(sequenceNumber)
                    .build()));
  }

  /**
   * Delivers one id's events again, starting with the atomic write that has the event {@code from}.
   * The members join again by themselves.
   */
  public CompletionStage<Void> redeliver(String persistenceId, long from) {
    return withId(
        persistenceId,
        () ->
            change(
                "redelivery in",
                ConsumersGrpc.getRedeliverMethod(),
                RedeliverRequest.newBuilder()
                    .setChangeId(newChangeId())
                    .setGroup(name)
                    .setPersistenceId(persistenceId)
                    .setFrom(from)
                    .build()));
  }

  /**
   * Stops the delivery of further batches. The members stay connected, and can answer those that
   * they have. Fails with UNSAFE until the upgrade to release 0.4.0 is finished.
   */
  public CompletionStage<Void> pause() {
    return setPaused("pause of", true);
  }

  /** Ends a pause, whether an operator or a restore began it. */
  public CompletionStage<Void> resume() {
    return setPaused("resumption of", false);
  }

  private CompletionStage<Void> setPaused(String action, boolean paused) {
    return change(
        action,
        ConsumersGrpc.getSetPausedMethod(),
        SetPausedRequest.newBuilder()
            .setChangeId(newChangeId())
            .setGroup(name)
            .setPaused(paused)
            .build());
  }

  /** Deletes the group with its progress. Its members fail with NOT_FOUND. No event is deleted. */
  public CompletionStage<Void> delete() {
    return change(
            "deletion of",
            ConsumersGrpc.getDeleteMethod(),
            DeleteGroupRequest.newBuilder().setChangeId(newChangeId()).setGroup(name).build())
        .exceptionallyCompose(error ->
            // The group is gone, whether or not the lost attempt has deleted it.
            error instanceof UnknownOutcomeException unknown
                    && unknown.reason() == Reason.REASON_NOT_FOUND
                ? CompletableFuture.completedFuture(null)
                : CompletableFuture.failedFuture(error));
  }

  /** Describes one group, or all if {@code only} is empty. */
  static <T> CompletionStage<T> list(
      Scheduler scheduler,
      Supplier<String> description,
      String only,
      Function<List<ConsumerGroup>, T> result) {
    return scheduler.run(
        description,
        attempt ->
            ShortCall.send(
                attempt,
                ConsumersGrpc.getListMethod(),
                ListGroupsRequest.newBuilder().setGroup(only).build(),
                responses -> attempt.succeed(result.apply(responses.getFirst().getGroupsList()))));
  }

  private static <T> CompletionStage<T> withId(
      String persistenceId, Supplier<CompletionStage<T>> call) {
    if (persistenceId.isEmpty()) {
      // In a retry, it would stand for all ids.
      return CairnClient.notSent(Reason.REASON_INVALID, "the persistence id is empty");
    }
    return CairnClient.ifValid(persistenceId, call);
  }

  private <Q, R> CompletionStage<Void> change(
      String action, MethodDescriptor<Q, R> method, Q request) {
    return change(action, method, request, _ -> null);
  }

  private <Q, R, T> CompletionStage<T> change(
      String action, MethodDescriptor<Q, R> method, Q request, Function<R, T> result) {
    return scheduler.run(
        description(action), attempt -> new UnaryCommand<>(attempt, method, request, result));
  }

  /** Lets the group ignore an attempt that arrives after its retry. */
  private static long newChangeId() {
    return UUID.randomUUID().getLeastSignificantBits();
  }

  private Supplier<String> description(String action) {
    return () -> "Cairn " + action + " group [" + name + "]";
  }
}
