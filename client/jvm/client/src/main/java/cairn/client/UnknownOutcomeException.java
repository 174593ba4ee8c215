package cairn.client;

import cairn.api.v1.Failure;

/** A command that may have been applied, or may still be applied. */
public final class UnknownOutcomeException extends CairnException {
  private static final long serialVersionUID = 1;

  UnknownOutcomeException(String message, Failure failure) {
    super(message, failure);
  }
}
