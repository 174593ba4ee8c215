"""Appends, handles a conflict, reads backward and subscribes. Usage: python example.py HOST:PORT

For TLS set CAIRN_TLS_CA. For a client certificate add CAIRN_TLS_CERT and CAIRN_TLS_KEY, and for a token CAIRN_TOKEN_FILE.
"""

import math
import os
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import grpc
from grpc_status import rpc_status

from cairn.v1.cluster_pb2 import StatusRequest
from cairn.v1.cluster_pb2_grpc import ClusterStub
from cairn.v1.common_pb2 import APPLIED_NO, REASON_CONFLICT, REASON_FORGOTTEN, RETRY_NO, Event, Failure, Payload
from cairn.v1.journal_pb2 import AtomicWrite, HighestRequest, WriteRequest
from cairn.v1.journal_pb2_grpc import JournalStub
from cairn.v1.streams_pb2 import ReadRequest, SubscribeRequest
from cairn.v1.streams_pb2_grpc import StreamsStub

WRITER_ID = str(uuid.uuid4())  # New for each process: it lets Cairn recognize a retry and fence a replaced writer.


class OutcomeUnknownError(Exception):
    """The request may have been applied, or may still be applied."""


class TokenFile(grpc.AuthMetadataPlugin):
    """Reads the token for each call, so that it can be rotated."""

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        token = Path(os.environ["CAIRN_TOKEN_FILE"]).read_text(encoding="utf-8-sig").strip()
        callback((("authorization", f"Bearer {token}"),), None)


def connect(address: str) -> grpc.Channel:
    """grpcio reads certificates once: open a new channel after they are renewed."""
    options = [("grpc.max_receive_message_length", 8 << 20), ("grpc.enable_retries", 0)]
    paths = [os.environ.get(f"CAIRN_TLS_{name}") for name in ("CA", "KEY", "CERT")]
    credentials = grpc.ssl_channel_credentials(*(Path(path).read_bytes() if path else None for path in paths))
    if has_token := "CAIRN_TOKEN_FILE" in os.environ:
        credentials = grpc.composite_channel_credentials(credentials, grpc.metadata_call_credentials(TokenFile()))
    is_secure = any(paths) or has_token
    channel = grpc.secure_channel(address, credentials, options) if is_secure else grpc.insecure_channel(address, options)
    ClusterStub(channel).Status(StatusRequest(), timeout=30)  # Not retried: to grpcio, a failed handshake looks like an outage.
    return channel


def retrying[T](call: Callable[[], T], seconds: float = 30) -> T:
    deadline, maybe_applied = time.monotonic() + seconds, False
    while True:
        try:
            return call()
        except grpc.RpcError as error:
            failure = Failure()  # Stays empty after a timeout or a broken connection.
            if status := rpc_status.from_call(error):  # type: ignore[arg-type]
                any(detail.Unpack(failure) for detail in status.details)
            maybe_applied |= failure.applied != APPLIED_NO
            if failure.retry == RETRY_NO or time.monotonic() > deadline:
                if maybe_applied:
                    raise OutcomeUnknownError from error
                raise
            time.sleep(max(0.1, failure.retry_after_millis / 1000))


def append(journal: JournalStub, persistence_id: str, after: int, data: bytes) -> bool:
    """Stores an event if the journal still ends at `after`. Returns False on a conflict."""
    write = AtomicWrite(events=[Event(sequence_number=after + 1, payload=Payload(data=data))])
    request = WriteRequest(persistence_id=persistence_id, writer_id=WRITER_ID, after=after, atomic_writes=[write])
    outcome = retrying(lambda: journal.Write(request, timeout=5)).outcomes[0]
    if outcome.HasField("refused") and outcome.refused.reason != REASON_CONFLICT:
        raise (OutcomeUnknownError if outcome.refused.reason == REASON_FORGOTTEN else RuntimeError)(outcome.refused.message)
    return outcome.HasField("stored")


def main(address: str) -> None:
    channel = connect(address)
    journal, streams, cart = JournalStub(channel), StreamsStub(channel), f"cart|{uuid.uuid4()}"

    for after, item in [(0, "apple"), (1, "pear"), (1, "plum")]:  # The last one is stale.
        while not append(journal, cart, after, item.encode()):
            after = retrying(lambda: journal.Highest(HighestRequest(persistence_id=cart), timeout=5)).highest
            print("conflict: the journal is at", after)  # An application would read the new events and decide again.
        print("appended", after + 1, item)

    for page in retrying(lambda: list(streams.Read(ReadRequest(persistence_id=cart, backward=True, limit=2), timeout=5))):
        for stored in page.events:
            print("read", stored.event.sequence_number, stored.event.payload.data.decode())

    subscription = SubscribeRequest(persistence_id_prefix=cart, current=True)  # Without `current`, it waits for new events.

    def subscribe() -> None:
        for message in streams.Subscribe(subscription):
            for received in message.events:
                print("received", received.event.event.sequence_number, received.event.event.payload.data.decode())
            subscription.offset = message.offset  # A retry resumes here.

    retrying(subscribe, math.inf)  # A subscription outlives any number of failures.


if __name__ == "__main__":
    main(sys.argv[1])
