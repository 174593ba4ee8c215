package cairn.client;

import static cairn.testing.Eventually.awaitFailure;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.PipelineRequest.Request;
import cairn.api.v1.PipelineResponse.Response;
import cairn.api.v1.Reason;
import cairn.api.v1.WriteResponse;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;

/** An exception in the client ends its call at once. A call that waited would never time out. */
class LocalErrorTest {
  enum Fault {
    LINKAGE,
    RUNTIME;

    void raise() {
      if (this == LINKAGE) {
        throw new NoSuchMethodError("planned");
      }
      throw new IllegalStateException("planned");
    }
  }

  private final ScriptedNode node = new ScriptedNode();
  private final Scheduler scheduler =
      new Scheduler(
          ClientSettings.of(List.of(node.endpoint())).withTimeout(Duration.ofDays(1)),
          Runnable::run);

  LocalErrorTest() throws IOException {}

  @AfterEach
  void stop() {
    scheduler.close();
    node.close();
  }

  private void assertLocal(Class<? extends CairnException> type, Consumer<Attempt<Void>> body) {
    Throwable error = awaitFailure(scheduler.run(() -> "call", body));
    assertEquals(type, error.getClass());
    assertEquals(Reason.REASON_UNSPECIFIED, type.cast(error).reason());
    assertTrue(error.getMessage().matches(".*in this process.*planned"), error.getMessage());
  }

  @ParameterizedTest
  @EnumSource
  void atTheStartOfAnAttempt(Fault fault) {
    // The first attempt starts in a callback of gRPC, once the cluster id is known.
    assertLocal(CairnException.class, _ -> fault.raise());
    assertLocal(CairnException.class, _ -> fault.raise());
  }

  @ParameterizedTest
  @EnumSource
  void inALaterTask(Fault fault) {
    assertLocal(CairnException.class, _ -> scheduler.execute(fault::raise));
  }

  @ParameterizedTest
  @EnumSource
  void afterAWriteWasSent(Fault fault) {
    node.onWrite =
        _ -> Optional.of(Response.newBuilder().setWrite(WriteResponse.getDefaultInstance()));
    Request.Builder write = Request.newBuilder().setWrite(Requests.write("a", 1, 1));
    assertLocal(
        UnknownOutcomeException.class,
        attempt -> attempt.endpoint().pipeline().submit(attempt, write, _ -> fault.raise()));
  }
}
