package cairn.client;

import static cairn.testing.Eventually.await;
import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.Applied;
import cairn.api.v1.Event;
import cairn.api.v1.Failure;
import cairn.api.v1.PipelineResponse.Response;
import cairn.api.v1.ReadResponse;
import cairn.api.v1.Reason;
import cairn.api.v1.RecoverResponse;
import cairn.api.v1.ReplayEnd;
import cairn.api.v1.ReplayResponse;
import cairn.api.v1.Retry;
import cairn.api.v1.ShortAnswer;
import cairn.api.v1.SnapshotCriteria;
import cairn.api.v1.SnapshotInfo;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.WriteOutcome;
import cairn.api.v1.WriteRequest;
import cairn.api.v1.WriteResponse;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.shaded.com.google.protobuf.Message;
import cairn.testing.Eventually;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class RetryTest {
  private static final WriteRequest WRITE = Requests.write("a", 6, 1);

  private ScriptedNode node;
  private CairnClient client;

  @BeforeEach
  void start() throws IOException {
    node = new ScriptedNode();
    client = connect(Eventually.DEADLINE);
  }

  @AfterEach
  void stop() {
    client.close();
    node.close();
  }

  private CairnClient connect(Duration timeout) {
    return CairnClient.create(ClientSettings.of(List.of(node.endpoint())).withTimeout(timeout));
  }

  private static Optional<Response.Builder> outcome(WriteOutcome.Builder outcome) {
    return Optional.of(
        Response.newBuilder().setWrite(WriteResponse.newBuilder().addOutcomes(outcome)));
  }

  private static Failure.Builder notApplied(Reason reason, Retry retry) {
    return Failure.newBuilder().setReason(reason).setApplied(Applied.APPLIED_NO).setRetry(retry);
  }

  @ParameterizedTest
  @CsvSource({
    // The reason, its highest number, whether an earlier attempt was lost, and whether the outcome
    // is unknown.
    "REASON_CONFLICT, 6, true, false",
    "REASON_CONFLICT, 4, true, true",
    "REASON_CONFLICT, 4, false, false",
    "REASON_FENCED, 6, true, false",
    "REASON_FORGOTTEN, 0, true, true",
    "REASON_FORGOTTEN, 0, false, false"
  })
  void onlySomeRefusalsSettleALostAttempt(
      Reason reason, long highest, boolean lost, boolean unknown) {
    node.onWrite =
        n ->
            lost && n == 0
                ? Optional.empty()
                : outcome(
                    WriteOutcome.newBuilder()
                        .setRefused(notApplied(reason, Retry.RETRY_NO).setHighest(highest)));
    CairnException error =
        assertInstanceOf(CairnException.class, awaitFailure(client.write(WRITE)));
    assertEquals(reason, error.reason());
    assertEquals(unknown, error instanceof UnknownOutcomeException);
  }

  @Test
  void lostAttemptStaysUnknownWhenALaterOneIsNotApplied() {
    node.onWrite =
        n ->
            n == 0
                ? Optional.empty()
                : Optional.of(
                    Response.newBuilder()
                        .setFailure(notApplied(Reason.REASON_READ_ONLY, Retry.RETRY_NO)));
    assertInstanceOf(UnknownOutcomeException.class, awaitFailure(client.write(WRITE)));
  }

  @Test
  void writeThatWasNeverSentFailsAtTheTimeoutWithAKnownOutcome() {
    try (CairnClient impatient = connect(Duration.ofSeconds(1))) {
      node.close();
      Throwable error = awaitFailure(impatient.write(WRITE));
      assertEquals(CairnException.class, error.getClass());
      assertTrue(error.getMessage().contains("gave up after"), error.getMessage());
    }
  }

  private Group groupThatLosesAnAttemptAndThenLacks() {
    Failure notFound = notApplied(Reason.REASON_NOT_FOUND, Retry.RETRY_NO).build();
    node.onGroupChange = n -> Optional.of(notFound).filter(_ -> n > 0);
    return client.group("group");
  }

  @Test
  void skipThatFindsNoEventIsUnknownOnlyAfterALostAttempt() {
    Group group = groupThatLosesAnAttemptAndThenLacks();
    assertEquals(
        Reason.REASON_NOT_FOUND,
        assertInstanceOf(UnknownOutcomeException.class, awaitFailure(group.skip("a", 1))).reason());
    assertEquals(CairnException.class, awaitFailure(group.skip("a", 1)).getClass());
  }

  @Test
  void deletionThatFindsNoGroupSucceedsOnlyAfterALostAttempt() {
    Group group = groupThatLosesAnAttemptAndThenLacks();
    await(group.delete());
    assertEquals(CairnException.class, awaitFailure(group.delete()).getClass());
  }

  @Test
  void changeOfAGroupThatFindsNoConnectionHasAKnownOutcome() {
    try (CairnClient impatient = connect(Duration.ofSeconds(2))) {
      // Otherwise the client would fail to learn the cluster's id, and never start the call.
      Eventually.holds(
          "the client has met the node",
          () -> await(impatient.status().handle((_, error) -> error == null)));
      node.close();
      // After this, the client knows that its connection is gone.
      awaitFailure(impatient.status());
      assertEquals(CairnException.class, awaitFailure(impatient.group("group").pause()).getClass());
    }
  }

  @Test
  void closingTheClientEndsAnUnsettledWriteAsUnknown() {
    node.onWrite = _ -> Optional.empty();
    CompletionStage<WriteResponse> write = client.write(WRITE);
    Eventually.holds("the write is sent", () -> !node.writes.isEmpty());
    client.close();
    assertInstanceOf(UnknownOutcomeException.class, awaitFailure(write));
    assertEquals(CairnException.class, awaitFailure(client.write(WRITE)).getClass());
  }

  @Test
  void idThatProtobufWouldAlterIsRefused() {
    CairnException error =
        assertInstanceOf(CairnException.class, awaitFailure(client.highest("a\uD800")));
    assertEquals(Reason.REASON_INVALID, error.reason());
  }

  private static ReadResponse page(long highest, long deletedTo, long number) {
    return ReadResponse.newBuilder()
        .setState(ReplayEnd.newBuilder().setHighest(highest).setDeletedTo(deletedTo))
        .addEvents(StoredEvent.newBuilder().setEvent(Event.newBuilder().setSequenceNumber(number)))
        .build();
  }

  private void answerInline(Message.Builder... messages) {
    node.inline =
        ShortAnswer.newBuilder()
            .addAllMessages(Stream.of(messages).map(each -> each.build().toByteString()).toList())
            .build();
  }

  @Test
  void shortReadNeedsNoRpc() {
    ReadResponse page = page(1, 0, 1);
    answerInline(
        ReplayResponse.newBuilder().setState(page.getState()).addAllEvents(page.getEventsList()),
        ReplayResponse.newBuilder().setEnd(page.getState()));
    Cursor<ReadResponse> cursor = client.read("a", 1, Long.MAX_VALUE, 10);
    assertEquals(Optional.of(page), await(cursor.next()));
    assertEquals(Optional.empty(), await(cursor.next()));
    assertEquals(List.of(), node.reads);
  }

  @Test
  void smallSnapshotNeedsNoRpc() {
    SnapshotInfo info = SnapshotInfo.newBuilder().setBytesTotal(2).build();
    ByteString half = ByteString.copyFromUtf8("x");
    answerInline(
        RecoverResponse.newBuilder().setSnapshot(info),
        RecoverResponse.newBuilder().setSnapshotData(half),
        RecoverResponse.newBuilder().setSnapshotData(half),
        RecoverResponse.newBuilder().setEvents(ReplayResponse.getDefaultInstance()));
    assertEquals(
        Optional.of(new Snapshot(info, half.concat(half))),
        await(client.loadSnapshot("a", SnapshotCriteria.getDefaultInstance())));
  }

  @Test
  void failedInlineReadIsRetriedAsAnRpc() {
    node.inline = null;
    node.onRead = _ -> page(1, 0, 1);
    assertEquals(Optional.of(page(1, 0, 1)), await(client.read("a", 1, 1, 1).next()));
    assertEquals(1, node.reads.size());
  }

  @Test
  void brokenReadResumesWithinItsFirstState() {
    node.onRead = n -> page(2 + n, 0, 1 + n);
    Cursor<ReadResponse> cursor = client.read("a", 0, Long.MAX_VALUE, 10);
    assertEquals(Optional.of(page(2, 0, 1)), await(cursor.next()));
    assertEquals(Optional.of(page(3, 0, 2)), await(cursor.next()));
    assertEquals(Optional.empty(), await(cursor.next()));
    var resumed = node.reads.get(1);
    assertEquals(
        List.of(2L, 2L, 9L),
        List.of(
            resumed.getSequenceNumberMin(), resumed.getSequenceNumberMax(), resumed.getLimit()));
  }

  @Test
  void responseOfACancelledStageGoesToTheNextCall() {
    CompletableFuture<Void> cancelled = new CompletableFuture<>();
    node.onRead =
        n -> {
          cancelled.join();
          return page(2, 0, 1 + n);
        };
    Cursor<ReadResponse> cursor = client.read("a", 1, 2, 10);
    cursor.next().toCompletableFuture().cancel(false);
    cancelled.complete(null);
    Eventually.holds("the read has started", () -> !node.reads.isEmpty());
    assertEquals(Optional.of(page(2, 0, 1)), await(cursor.next()));
    assertEquals(Optional.of(page(2, 0, 2)), await(cursor.next()));
  }

  @Test
  void resumedReadFailsOnAShorterHistory() {
    node.onRead = n -> n == 0 ? page(3, 0, 1) : page(2, 0, 2);
    Cursor<ReadResponse> cursor = client.read("a", 1, 3, 10);
    await(cursor.next());
    assertEquals(
        Reason.REASON_DAMAGED,
        assertInstanceOf(CairnException.class, awaitFailure(cursor.next())).reason());
  }

  @Test
  void resumedReadDoesNotSkipDeletedEvents() {
    node.onRead = n -> n == 0 ? page(3, 0, 1) : page(3, 2, 3);
    Cursor<ReadResponse> cursor = client.read("a", 1, 3, 10);
    await(cursor.next());
    assertEquals(
        Reason.REASON_GONE,
        assertInstanceOf(CairnException.class, awaitFailure(cursor.next())).reason());
  }
}
