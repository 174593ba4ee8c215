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

  /** Records a response. Returns a failure if the response does not continue the earlier ones. */
  Optional<Failure> advance(R response);

  /**
   * Whether everything has been delivered. {@code endedNormally} says that the stream ended with
   * status OK.
   */
  boolean isComplete(boolean endedNormally);
}
