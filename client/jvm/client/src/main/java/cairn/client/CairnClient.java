package cairn.client;

import cairn.api.v1.Applied;
import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.DeleteSnapshotsRequest;
import cairn.api.v1.DeleteSnapshotsResponse;
import cairn.api.v1.DeleteToRequest;
import cairn.api.v1.DeleteToResponse;
import cairn.api.v1.Failure;
import cairn.api.v1.FollowResponse;
import cairn.api.v1.FollowShardResponse;
import cairn.api.v1.HighestRequest;
import cairn.api.v1.HighestResponse;
import cairn.api.v1.JournalGrpc;
import cairn.api.v1.ListRequest;
import cairn.api.v1.ListResponse;
import cairn.api.v1.LoadRequest;
import cairn.api.v1.OffsetAtRequest;
import cairn.api.v1.PipelineRequest.Request;
import cairn.api.v1.PipelineResponse.Response;
import cairn.api.v1.ReadRequest;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.Reason;
import cairn.api.v1.SaveResponse;
import cairn.api.v1.SnapshotCriteria;
import cairn.api.v1.SnapshotHeader;
import cairn.api.v1.StatusResponse;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.StreamsGrpc;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.api.v1.WriteOutcome;
import cairn.api.v1.WriteRequest;
import cairn.api.v1.WriteResponse;
import cairn.shaded.com.google.protobuf.ByteString;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * A thread-safe client for one cluster. No call blocks.
 *
 * <p>A call is retried, on other endpoints too, until its outcome is known or its timeout ends. It
 * then fails with a {@link CairnException}, or an {@link UnknownOutcomeException} if it may have
 * been applied. Concurrent calls have no order, so keep one write in flight per journal. All reads
 * are linearizable.
 */
public final class CairnClient implements AutoCloseable {
  /** A node reports the progress of a live stream at least every 10 s. */
  private static final Duration SILENCE_MAX = Duration.ofSeconds(15);

  private final Scheduler scheduler;

  private CairnClient(Scheduler scheduler) {
    this.scheduler = scheduler;
  }

  /**
   * Creates a client that completes its stages in the common pool. It connects on the first call.
   *
   * @throws IllegalArgumentException if {@link ClientSettings#checked} does
   */
  public static CairnClient create(ClientSettings settings) {
    return create(settings, ForkJoinPool.commonPool());
  }

  /**
   * Creates a client that completes its stages on {@code callbacks}. It connects on the first call.
   *
   * @throws IllegalArgumentException if {@link ClientSettings#checked} does
   */
  public static CairnClient create(ClientSettings settings, Executor callbacks) {
    return new CairnClient(new Scheduler(settings.checked(), callbacks));
  }

  /**
   * Stores atomic writes, at most once. Set {@code after} and a writer id that is unique to the
   * writer's incarnation. The stage fails unless every atomic write is stored, so a conflict is an
   * exception.
   */
  public CompletionStage<WriteResponse> write(WriteRequest request) {
    if (request.getSerializedSize() > Limits.REQUEST_BYTES_MAX) {
      // The node would end the pipeline that all writers share.
      return tooLarge("a write request exceeds Cairn's limit of 4 MiB + 64 KiB; split it");
    }
    Request.Builder write = Request.newBuilder().setWrite(request);
    return call(
        "write to",
        request.getPersistenceId(),
        attempt ->
            attempt
                .endpoint()
                .pipeline()
                .submit(
                    attempt,
                    write,
                    response -> checkOutcomes(attempt, request, response.getWrite())));
  }

  private static void checkOutcomes(
      Attempt<WriteResponse> attempt, WriteRequest request, WriteResponse response) {
    List<WriteOutcome> outcomes = response.getOutcomesList();
    int stored = 0;
    for (WriteOutcome outcome : outcomes) {
      stored += outcome.hasStored() ? 1 : 0;
    }
    if (stored == request.getAtomicWritesCount() && stored == outcomes.size()) {
      attempt.succeed(response);
      return;
    }
    Failure refusal =
        outcomes.stream()
            .filter(WriteOutcome::hasRefused)
            .map(WriteOutcome::getRefused)
            .findFirst()
            .orElseGet(
                () -> Failures.permanent(Reason.REASON_UNKNOWN, "the response lacks an outcome"));
    boolean earlierAttemptMayBeStored =
        switch (refusal.getReason()) {
          case REASON_FENCED, REASON_EPOCH_MOVED -> false;
          case REASON_CONFLICT -> refusal.getHighest() < request.getAfter();
          default -> true;
        };
    if (stored > 0) {
      attempt.fail(refusal.toBuilder().setApplied(Applied.APPLIED_MAYBE).build());
    } else if (earlierAttemptMayBeStored) {
      attempt.fail(refusal);
    } else {
      attempt.refuse(refusal);
    }
  }

  /** Reads a journal's highest sequence number, which is 0 if it was never written. */
  public CompletionStage<HighestResponse> highest(String persistenceId) {
    HighestRequest request = HighestRequest.newBuilder().setPersistenceId(persistenceId).build();
    Request.Builder read = Request.newBuilder().setHighest(request);
    return pipelined(System.nanoTime(), "read of", persistenceId, read, Response::getHighest);
  }

  /**
   * Deletes events up to and including {@code to}, and frees their space if {@code permanent} is
   * set. A retry spares the events that are written or undeleted in the meantime.
   */
  public CompletionStage<DeleteToResponse> deleteTo(
      String persistenceId, long to, boolean permanent) {
    long started = System.nanoTime();
    return highest(persistenceId)
        .thenCompose(known -> deleteTo(started, persistenceId, to, permanent, known));
  }

  /** Deletes events of the journal as it was when {@link #highest} returned {@code known}. */
  public CompletionStage<DeleteToResponse> deleteTo(
      String persistenceId, long to, boolean permanent, HighestResponse known) {
    return deleteTo(System.nanoTime(), persistenceId, to, permanent, known);
  }

  private CompletionStage<DeleteToResponse> deleteTo(
      long started, String persistenceId, long to, boolean permanent, HighestResponse known) {
    DeleteToRequest.Builder request =
        DeleteToRequest.newBuilder()
            .setPersistenceId(persistenceId)
            .setTo(Math.min(to, known.getHighest()))
            .setPermanent(permanent);
    if (known.hasRevisions()) {
      request.setRevisions(known.getRevisions());
    }
    Request.Builder delete = Request.newBuilder().setDeleteTo(request);
    return pipelined(started, "deletion in", persistenceId, delete, Response::getDeleteTo);
  }

  /**
   * Reads up to {@code limit} events in an inclusive range, as of the first response. Fails with
   * GONE instead of skipping events that are deleted meanwhile.
   *
   * @throws IllegalArgumentException if the persistence id is invalid or the limit is negative
   */
  public Cursor<ReadResponse> read(String persistenceId, long from, long to, long limit) {
    Limits.checkPersistenceId(persistenceId);
    if (limit < 0) {
      throw new IllegalArgumentException(
          "the limit of a read is " + limit + "; pass Long.MAX_VALUE to read all events");
    }
    return new ResumingCursor<>(
        scheduler,
        describe("read of", persistenceId),
        new Resumptions.Read(persistenceId, from, to, limit),
        Duration.ZERO);
  }

  /** Reads a journal's newest event, unless it has none or that is deleted. */
  public CompletionStage<Optional<StoredEvent>> readLast(String persistenceId) {
    return readEnd(persistenceId).thenApply(end -> end.getEventsList().stream().findFirst());
  }

  /** Like {@link #readLast}, but also returns the state of the journal at that moment. */
  public CompletionStage<ReadResponse> readEnd(String persistenceId) {
    ReadRequest request =
        ReadRequest.newBuilder()
            .setPersistenceId(persistenceId)
            .setBackward(true)
            .setLimit(1)
            .build();
    return call(
        "read of",
        persistenceId,
        attempt ->
            ShortCall.send(
                attempt,
                StreamsGrpc.getReadMethod(),
                request,
                responses -> {
                  ReadResponse.Builder all = ReadResponse.newBuilder();
                  responses.forEach(all::mergeFrom);
                  attempt.succeed(all.build());
                }));
  }

  /**
   * Streams a journal's events from a sequence number, and then new ones as they are written. A
   * response has only whole atomic writes, and may have none.
   */
  public Cursor<FollowResponse> follow(String persistenceId, long from) {
    Limits.checkPersistenceId(persistenceId);
    return new ResumingCursor<>(
        scheduler,
        describe("read of", persistenceId),
        new Resumptions.Follow(persistenceId, from),
        SILENCE_MAX);
  }

  /**
   * Streams the matching events of all journals. A response has only whole atomic writes, and may
   * have none. A current stream that resumes may include newer events.
   */
  public Cursor<SubscribeResponse> subscribe(SubscribeRequest request) {
    return new ResumingCursor<>(
        scheduler, "Cairn subscription", new Resumptions.Subscribe(request), SILENCE_MAX);
  }

  /**
   * Streams the persistence ids of one shard, in the order of their first events, and then new
   * ones.
   */
  public Cursor<FollowShardResponse> followPersistenceIds(int shard) {
    return new ResumingCursor<>(
        scheduler, "Cairn read of persistence ids", new Resumptions.Beginnings(shard), SILENCE_MAX);
  }

  /**
   * Joins a consumer group, and streams this member's batches. It joins again after a failure, and
   * closing the cursor leaves the group. It needs {@code consume} for the group, and {@code read}
   * on its prefix. A pause of the group is logged as a warning.
   */
  public Cursor<ConsumedBatch> consume(ConsumeRequest.Join join) {
    return new Membership(scheduler, join, SILENCE_MAX);
  }

  /** A handle for administering a consumer group, which need not exist yet. */
  public Group group(String name) {
    return new Group(scheduler, name);
  }

  /** Describes the consumer groups that the caller may see, in the order of their names. */
  public CompletionStage<List<ConsumerGroup>> groups() {
    return Group.list(scheduler, () -> "Cairn list of groups", "", groups -> groups);
  }

  /** Reads one page of the list of journals. */
  public CompletionStage<ListResponse> list(ListRequest request) {
    return scheduler.run(
        () -> "Cairn list of journals",
        attempt ->
            ShortCall.send(
                attempt,
                JournalGrpc.getListMethod(),
                request,
                responses -> attempt.succeed(responses.getFirst())));
  }

  /** The offset of a subscription just before the first event at or after a time. */
  public CompletionStage<ByteString> offsetAt(Instant time) {
    long micros = TimeUnit.MICROSECONDS.convert(Duration.between(Instant.EPOCH, time));
    return scheduler.run(
        () -> "Cairn offset for a time",
        attempt ->
            ShortCall.send(
                attempt,
                StreamsGrpc.getOffsetAtMethod(),
                OffsetAtRequest.newBuilder().setTimeMicros(micros).build(),
                responses -> attempt.succeed(responses.getFirst().getOffset())));
  }

  /** Reads one node's view of the cluster. */
  public CompletionStage<StatusResponse> status() {
    return scheduler.run(
        () -> "Cairn status request", attempt -> Scheduler.status(attempt, attempt::succeed));
  }

  /** Saves a snapshot atomically, replacing any at the same sequence number. */
  public CompletionStage<SaveResponse> saveSnapshot(SnapshotHeader header, ByteString data) {
    if (data.size() > Limits.SNAPSHOT_BYTES_MAX) {
      return tooLarge("a snapshot of " + data.size() + " bytes exceeds Cairn's limit of 256 MiB");
    }
    return call(
        "snapshot save of",
        header.getPersistenceId(),
        attempt -> new SnapshotTransfer.Upload(attempt, header, data));
  }

  /** Loads the matching snapshot with the highest sequence number. */
  public CompletionStage<Optional<Snapshot>> loadSnapshot(
      String persistenceId, SnapshotCriteria criteria) {
    LoadRequest request =
        LoadRequest.newBuilder().setPersistenceId(persistenceId).setCriteria(criteria).build();
    AtomicBoolean isFirst = new AtomicBoolean(true);
    return call(
        "snapshot load of",
        persistenceId,
        attempt -> {
          Runnable download = () -> new SnapshotTransfer.Download(attempt, request);
          if (isFirst.getAndSet(false)) {
            InlineRead.of(request).send(attempt, attempt::succeed, download);
          } else {
            download.run();
          }
        });
  }

  /** Deletes the matching snapshots. A retry spares those that are saved in the meantime. */
  public CompletionStage<DeleteSnapshotsResponse> deleteSnapshots(
      String persistenceId, SnapshotCriteria criteria) {
    DeleteSnapshotsRequest.Builder request =
        DeleteSnapshotsRequest.newBuilder().setPersistenceId(persistenceId).setCriteria(criteria);
    long started = System.nanoTime();
    return highest(persistenceId)
        .thenApply(known ->
            Request.newBuilder().setDeleteSnapshots(request.setSavesRead(known.getSaves())))
        .thenCompose(delete ->
            pipelined(
                started,
                "snapshot deletion of",
                persistenceId,
                delete,
                Response::getDeleteSnapshots));
  }

  /** Closes the connections and fails the calls in progress. Does not wait. */
  @Override
  public void close() {
    scheduler.close();
  }

  private <T> CompletionStage<T> pipelined(
      long started,
      String action,
      String persistenceId,
      Request.Builder request,
      Function<Response, T> result) {
    return call(
        started,
        action,
        persistenceId,
        attempt ->
            attempt
                .endpoint()
                .pipeline()
                .submit(attempt, request, response -> attempt.succeed(result.apply(response))));
  }

  private <T> CompletionStage<T> call(
      String action, String persistenceId, Consumer<Attempt<T>> body) {
    return call(System.nanoTime(), action, persistenceId, body);
  }

  private <T> CompletionStage<T> call(
      long started, String action, String persistenceId, Consumer<Attempt<T>> body) {
    return ifValid(
        persistenceId, () -> scheduler.run(started, () -> describe(action, persistenceId), body));
  }

  static <T> CompletionStage<T> ifValid(String persistenceId, Supplier<CompletionStage<T>> call) {
    try {
      Limits.checkPersistenceId(persistenceId);
    } catch (IllegalArgumentException invalid) {
      return notSent(Reason.REASON_INVALID, invalid.getMessage());
    }
    return call.get();
  }

  private static String describe(String action, String persistenceId) {
    return "Cairn " + action + " [" + persistenceId + "]";
  }

  private static <T> CompletionStage<T> tooLarge(String message) {
    return notSent(Reason.REASON_TOO_LARGE, message);
  }

  static <T> CompletionStage<T> notSent(Reason reason, String message) {
    Failure failure =
        Failures.permanent(reason, message).toBuilder().setApplied(Applied.APPLIED_NO).build();
    return CompletableFuture.failedFuture(new CairnException(message, failure));
  }
}
