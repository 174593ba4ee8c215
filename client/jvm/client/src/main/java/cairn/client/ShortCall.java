package cairn.client;

import cairn.shaded.io.grpc.ClientCall;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.MethodDescriptor;
import cairn.shaded.io.grpc.Status;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;

/**
 * Collects the responses of a unary call or a short stream, of which there is at least one, or
 * fails its attempt.
 */
class ShortCall<R> extends ClientCall.Listener<R> {
  private final Attempt<?> attempt;
  private final Consumer<List<R>> then;
  private final List<R> responses = new ArrayList<>();

  ShortCall(Attempt<?> attempt, Consumer<List<R>> then) {
    this.attempt = attempt;
    this.then = then;
  }

  static <Q, R> void send(
      Attempt<?> attempt, MethodDescriptor<Q, R> method, Q request, Consumer<List<R>> then) {
    ClientCall<Q, R> call =
        attempt.endpoint().send(method, request, new ShortCall<>(attempt, then));
    attempt.onFailure(() -> call.cancel("the attempt has ended", null));
    call.request(Integer.MAX_VALUE);
  }

  @Override
  public void onMessage(R response) {
    responses.add(response);
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    if (!status.isOk() || responses.isEmpty()) {
      attempt.fail(Failures.of(status, trailers));
    } else if (!attempt.hasEnded()) {
      try {
        then.accept(responses);
      } catch (RuntimeException error) {
        // gRPC would only log it.
        attempt.fail(Failures.local(error));
      }
    }
  }
}
