using System.Security.Authentication;
using System.Text.RegularExpressions;
using Cairn.Api.V1;
using Grpc.Core;

namespace Cairn.Client;

/// <summary>Expresses every error of an attempt as a <see cref="Failure"/>.</summary>
internal static partial class Failures
{
    public static Failure TimedOut => Unavailable("no response in time");

    public static Failure EndedEarly => Unavailable("the node ended the stream early");

    public static Failure ShorterHistory => Permanent(Reason.Damaged, "the node has a shorter history than the previous one");

    /// <summary>A retryable failure that says nothing about whether a sent command was applied.</summary>
    public static Failure Unavailable(string message) =>
        new() { Reason = Reason.Unavailable, Message = message, Applied = Applied.Maybe, Retry = Retry.Yes };

    /// <summary>A failure that the client found itself, and that a retry would not cure.</summary>
    public static Failure Permanent(Reason reason, string message) =>
        new() { Reason = reason, Message = message, Applied = Applied.Maybe, Retry = Retry.No };

    public static Failure Of(Exception error) => error switch
    {
        AttemptException attempt => attempt.Failure,
        RpcException rpc => rpc.GetRpcStatus()?.GetDetail<Failure>() ?? Of(rpc.Status),
        OperationCanceledException => TimedOut,
        _ => Unavailable(error.Message),
    };

    /// <summary>Whether no connection was made, or the endpoint lacks the call. The request then had no effect.</summary>
    public static bool ReachedNoHandler(Status status) =>
        status.StatusCode == StatusCode.Unimplemented
        || (status.DebugException as HttpRequestException)?.HttpRequestError
            is HttpRequestError.NameResolutionError or HttpRequestError.ConnectionError or HttpRequestError.SecureConnectionError;

    private static Failure Of(Status status)
    {
        var cause = status.DebugException?.GetBaseException().Message ?? status.Detail;
        for (var error = status.DebugException; error is not null; error = error.InnerException)
        {
            if (CertificateAlert().IsMatch(error.Message))
            {
                return Permanent(Reason.Unauthenticated, $"the node refused the client certificate, or needs one: {cause}");
            }
            if (error is AuthenticationException { InnerException: null })
            {
                return Permanent(
                    Reason.Unauthenticated,
                    $"the TLS handshake failed; check that the node uses TLS, and the CA file, host name and expiry date: {cause}");
            }
        }
        return status.StatusCode switch
        {
            StatusCode.Unauthenticated => Permanent(Reason.Unauthenticated, cause),
            StatusCode.Unimplemented => Unavailable(
                "the endpoint does not offer this call; use a node's client port, and upgrade a node that is older than this client"),
            // The alert for a refused certificate is often lost, because TLS 1.3 sends it after the client's handshake.
            StatusCode.Unavailable when status.Detail.Contains("HTTP/2 handshake", StringComparison.Ordinal) => Unavailable(
                "the endpoint closed the new connection; check that it leads to a node's client port, and any client certificate"),
            StatusCode.Cancelled when status.DebugException is OperationCanceledException => TimedOut,
            _ => Unavailable(cause),
        };
    }

    /// <summary>.NET has no exception type for TLS alerts.</summary>
    [GeneratedRegex("alert.*(certificate|unknown ?ca|decrypt ?error)", RegexOptions.IgnoreCase)]
    private static partial Regex CertificateAlert();
}
