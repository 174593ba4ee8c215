package cairn.client;

import cairn.api.v1.Failure;
import cairn.api.v1.Reason;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** A failed call. The call had no effect, unless this is an {@link UnknownOutcomeException}. */
public class CairnException extends RuntimeException {
  private static final long serialVersionUID = 1;

  private final Failure failure;

  CairnException(String message, Failure failure) {
    super(message);
    this.failure = failure;
  }

  /** The exception that a failed future wraps, if it is one of Cairn's. */
  public static Optional<CairnException> in(Throwable error) {
    return switch (error) {
      case CompletionException _, ExecutionException _ -> in(error.getCause());
      case CairnException cairn -> Optional.of(cairn);
      case null, default -> Optional.empty();
    };
  }

  /** The failure of the last attempt. */
  public Failure failure() {
    return failure;
  }

  /** The reason of the last attempt's failure. An error in this process has none: UNSPECIFIED. */
  public Reason reason() {
    return failure.getReason();
  }
}
