package cairn.client;

import java.util.Optional;
import java.util.concurrent.CompletionStage;

/**
 * A stream of responses that the caller pulls, which gives back-pressure. It resumes by itself
 * after a broken connection. Close it unless it has ended or failed.
 */
public interface Cursor<T> extends AutoCloseable {
  /**
   * The next response, or empty at the end. Call it again only after the stage has completed. If
   * you cancel the stage or time it out, the next call returns its response; a consumer group
   * delivers that batch again instead.
   */
  CompletionStage<Optional<T>> next();

  /** Cancels the stream. A pending {@link #next} completes as empty. */
  @Override
  void close();
}
