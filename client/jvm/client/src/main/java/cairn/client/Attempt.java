package cairn.client;

import cairn.api.v1.Failure;
import java.time.Duration;

/**
 * One attempt of an {@link Operation}. Once it has ended, for example by its timeout, its methods
 * do nothing.
 */
interface Attempt<T> {
  Endpoint endpoint();

  boolean hasEnded();

  /**
   * Records that a command is leaving the process, so that a failure may mean an unknown outcome.
   */
  void markSent();

  /** Adds time to the attempt and to the operation's deadline. Repeated calls do not add up. */
  void allow(Duration extra);

  /** Sets what releases the attempt's resources if it ends without success. */
  void onFailure(Runnable release);

  void succeed(T value);

  /** Fails the attempt. The operation retries if the failure allows it. */
  void fail(Failure failure);

  /** Fails the operation with a result that also proves that no earlier attempt was applied. */
  void refuse(Failure failure);
}
