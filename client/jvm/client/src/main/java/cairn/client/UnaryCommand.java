package cairn.client;

import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.MethodDescriptor;
import cairn.shaded.io.grpc.MethodDescriptor.MethodType;
import java.util.function.Function;

/**
 * A unary call that changes something. The request waits for a connection, so that the outcome is
 * known if there is none.
 */
final class UnaryCommand<Q, R> extends ShortCall<R> {
  private final Attempt<?> attempt;
  private final ClientCall<Q, R> call;
  private Q unsent;

  <T> UnaryCommand(
      Attempt<T> attempt, MethodDescriptor<Q, R> method, Q request, Function<R, T> result) {
    super(attempt, responses -> attempt.succeed(result.apply(responses.getFirst())));
    this.attempt = attempt;
    unsent = request;
    // gRPC reports readiness only for a streaming call, which is the same on the wire.
    MethodDescriptor<Q, R> streaming =
        method.toBuilder().setType(MethodType.CLIENT_STREAMING).build();
    call = attempt.endpoint().start(streaming, this);
    attempt.onFailure(() -> call.cancel("the attempt has ended", null));
    call.request(1);
  }

  @Override
  public void onReady() {
    if (unsent != null && !attempt.hasEnded()) {
      attempt.markSent();
      call.sendMessage(unsent);
      call.halfClose();
      unsent = null;
    }
  }
}
