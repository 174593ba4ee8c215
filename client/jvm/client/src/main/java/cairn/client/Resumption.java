package cairn.client;

import cairn.api.v1.Failure;
import cairn.shaded.io.grpc.MethodDescriptor;
import java.util.Optional;

/** The progress of one streaming read, from which it resumes after a broken connection. */
interface Resumption<Q, R> {
  MethodDescriptor<Q, R> method();

  /** The request for everything that has not been delivered yet. */
  Q request();

  /** A way to get everything in one response, if there is one. */
  default Optional<InlineRead<Optional<R>>> inline() {
    return Optional.empty();
  }

  /** Records a response, and says what the caller gets for it. */
  Step<R> advance(R response);

  /**
   * Whether everything has been delivered. {@code endedNormally} says that the stream ended with
   * status OK.
   */
  boolean isComplete(boolean endedNormally);

  sealed interface Step<R> {}

  record Deliver<R>(R response) implements Step<R> {}

  /** The response does not continue the earlier ones. A retry opens a new stream. */
  record Fail<R>(Failure failure) implements Step<R> {}
}
