"""Expresses every error of one attempt as the API's `Failure`."""

import contextlib
import re

import grpc
from google.protobuf.message import DecodeError

from ._proto import common_pb2 as common
from ._proto.common_pb2 import Failure
from ._proto.status_pb2 import Status

# gRPC reports a handshake that cannot succeed as an outage. Only the text tells them apart.
TLS_MISTAKES = frozendict(
    {
        "CERTIFICATE_VERIFY_FAILED|(?i:hostname verification|is not in peer certificate)": (
            "the node's certificate was refused: check tls_ca, the host name and the expiry date"
        ),
        "WRONG_VERSION_NUMBER": "the endpoint does not use TLS: turn it on in the node, or off in the client",
        "ALERT_(?:.*CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)|CERTIFICATE_REQUIRED": (
            "the node refused the client certificate, or needs one: check tls_cert and tls_key"
        ),
    }
)


class AttemptError(Exception):
    """One attempt failed. If `is_final`, its failure also proves that no earlier attempt was applied."""

    def __init__(self, failure: Failure, *, is_final: bool = False, timed_out: bool = False) -> None:
        super().__init__(failure.message)
        self.failure = failure
        self.is_final = is_final
        self.timed_out = timed_out


def interrupted(message: str, *, timed_out: bool = False) -> AttemptError:
    failure = Failure(reason=common.REASON_UNAVAILABLE, message=message, applied=common.APPLIED_MAYBE, retry=common.RETRY_YES)
    return AttemptError(failure, timed_out=timed_out)


def refused(reason: common.Reason, message: str) -> AttemptError:
    return AttemptError(Failure(reason=reason, message=message, applied=common.APPLIED_NO, retry=common.RETRY_NO))


def of_status(error: grpc.aio.AioRpcError) -> AttemptError:
    """The node's own description of an error, or else that of a broken connection."""
    details = error.trailing_metadata().get("grpc-status-details-bin")
    if isinstance(details, bytes):
        with contextlib.suppress(DecodeError):
            for detail in Status.FromString(details).details:
                if detail.type_url.endswith("/cairn.v1.Failure"):
                    return AttemptError(Failure.FromString(detail.value))
    text = error.details() or error.code().name
    match error.code():
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return interrupted("no response in time", timed_out=True)
        case grpc.StatusCode.INTERNAL if text == "Internal error from Core":
            # gRPC replaces the node's status with this if a write meets the end of the stream.
            return interrupted("the stream ended while the client was sending")
        case grpc.StatusCode.UNAUTHENTICATED:
            return refused(common.REASON_UNAUTHENTICATED, text)
        case grpc.StatusCode.UNIMPLEMENTED:
            remedy = "use a node's client port, and upgrade a node that is older than this client"
            return refused(common.REASON_UNAVAILABLE, f"the endpoint lacks this call: {remedy}")
    for pattern, remedy in TLS_MISTAKES.items():
        if re.search(pattern, text):
            return refused(common.REASON_UNAUTHENTICATED, f"{remedy} ({text})")
    return interrupted(text)
