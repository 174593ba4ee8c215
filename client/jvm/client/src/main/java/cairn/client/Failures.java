package cairn.client;

import cairn.api.v1.Applied;
import cairn.api.v1.Failure;
import cairn.api.v1.Reason;
import cairn.api.v1.Retry;
import cairn.shaded.com.google.protobuf.Any;
import cairn.shaded.com.google.protobuf.InvalidProtocolBufferException;
import cairn.shaded.io.grpc.Metadata;
import cairn.shaded.io.grpc.Status;
import cairn.shaded.io.grpc.StatusRuntimeException;
import java.lang.System.Logger.Level;
import java.security.cert.CertificateException;
import java.util.Objects;
import java.util.Optional;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.SSLException;

/** Expresses every error of an attempt as a {@link Failure}. */
final class Failures {
  private static final Metadata.Key<byte[]> DETAILS =
      Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);

  // The wordings of Netty and of the JDK, which have no exception types for these cases.
  private static final Pattern NOT_TLS =
      Pattern.compile("not an SSL/TLS record|Unrecognized SSL message");
  private static final Pattern CERTIFICATE_ALERT =
      Pattern.compile("(?i)alert.*(certificate|unknown_ca|decrypt_error)");

  private Failures() {}

  /** The node's own description of an error, or else that of a broken connection. */
  static Failure of(Status status, Metadata trailers) {
    byte[] details = trailers.get(DETAILS);
    String message = describe(status);
    if (details != null) {
      try {
        for (Any detail : cairn.shaded.com.google.rpc.Status.parseFrom(details).getDetailsList()) {
          if (detail.is(Failure.class)) {
            return detail.unpack(Failure.class);
          }
        }
      } catch (InvalidProtocolBufferException malformed) {
        message += " (the error details are malformed)";
      }
    }
    if (status.getCode() == Status.Code.UNAUTHENTICATED) {
      return permanent(Reason.REASON_UNAUTHENTICATED, message);
    }
    return tlsMismatch(status.getCause())
        .map(text -> permanent(Reason.REASON_UNAUTHENTICATED, text))
        .or(() -> localCause(status).map(Failures::local))
        .orElse(unavailable(message));
  }

  /** gRPC turns an exception of its own code, or of a callback, into the status of the call. */
  private static Optional<Throwable> localCause(Status status) {
    boolean wasThrown =
        status.getCode() == Status.Code.CANCELLED || status.getCode() == Status.Code.INTERNAL;
    return Stream.iterate(status.getCause(), Objects::nonNull, Throwable::getCause)
        // That is how gRPC reports a response that it cannot parse.
        .filter(cause -> !(cause instanceof StatusRuntimeException))
        .filter(cause -> cause instanceof Error || wasThrown && cause instanceof RuntimeException)
        .findFirst();
  }

  /** An unexpected exception in this process. Its stack trace is logged. */
  static Failure local(Throwable error) {
    System.getLogger(CairnClient.class.getName())
        .log(Level.ERROR, "Cairn's client failed unexpectedly", error);
    return local("an error in this process, not in the cluster: " + error);
  }

  /** A failure that no node has caused, which therefore has no reason. */
  static Failure local(String message) {
    return permanent(Reason.REASON_UNSPECIFIED, message);
  }

  static boolean isLocal(Failure failure) {
    return failure.getReason() == Reason.REASON_UNSPECIFIED;
  }

  /** Tells a handshake that cannot succeed from one that was interrupted. */
  private static Optional<String> tlsMismatch(Throwable error) {
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      String text = String.valueOf(cause.getMessage());
      if (cause instanceof CertificateException) {
        return Optional.of(
            "the node's certificate was refused; check the CA file, the host name and the expiry"
                + " date: "
                + text);
      }
      if (cause instanceof SSLException && NOT_TLS.matcher(text).find()) {
        return Optional.of(
            "the endpoint does not use TLS; turn it on in the node, or off in the client");
      }
      if (cause instanceof SSLException && CERTIFICATE_ALERT.matcher(text).find()) {
        return Optional.of("the node refused the client certificate, or needs one: " + text);
      }
    }
    return Optional.empty();
  }

  /** A retryable failure that says nothing about whether a sent command was applied. */
  static Failure unavailable(String message) {
    return Failure.newBuilder()
        .setReason(Reason.REASON_UNAVAILABLE)
        .setMessage(message)
        .setApplied(Applied.APPLIED_MAYBE)
        .setRetry(Retry.RETRY_YES)
        .build();
  }

  /** A failure that the client found itself, and that a retry would not cure. */
  static Failure permanent(Reason reason, String message) {
    return unavailable(message).toBuilder().setReason(reason).setRetry(Retry.RETRY_NO).build();
  }

  private static String describe(Status status) {
    if (status.isOk()) {
      return "the node ended the stream early";
    }
    if (status.getCode() == Status.Code.UNIMPLEMENTED) {
      return "the endpoint does not offer this call; use the client port, and a cluster as new as"
          + " the client";
    }
    String text =
        status.getDescription() == null ? status.getCode().name() : status.getDescription();
    return status.getCause() == null ? text : text + ": " + status.getCause().getMessage();
  }
}
