"""Sends and receives snapshots in chunks. A retry starts from the first byte."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ._attempt import Attempt
from ._decode import decode
from ._endpoints import Endpoints
from ._events import Payload, decode_payload
from ._failures import AttemptError, interrupted
from ._operation import Operation
from ._proto.common_pb2 import APPLIED_NO
from ._proto.snapshot_pb2 import LoadRequest, LoadResponse, SaveResponse, SnapshotCriteria
from ._proto.streams_pb2 import SaveSnapshotRequest, SnapshotHeader

UNBOUNDED = 2**63 - 1
SNAPSHOT_BYTES_MAX = 256 << 20
CHUNK_BYTES = 512 << 10
# The slowest transfer that does not time out.
BYTES_PER_SECOND_MIN = 2 << 20


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a journal after the event `sequence_number`."""

    persistence_id: str
    sequence_number: int
    data: bytes = field(repr=False)
    manifest: str
    serializer_id: int
    metadata: Payload | None
    timestamp: int
    """In milliseconds since the Unix epoch, unless another client saved it with a unit of its own."""

    def decode(self) -> Any:
        """The value of JSON or CBOR data, gzipped or not. Raises `ValueError` for anything else."""
        return decode(self.data, self.serializer_id)


def up_to(sequence_number: int | None) -> SnapshotCriteria:
    maximum = UNBOUNDED if sequence_number is None else sequence_number
    return SnapshotCriteria(sequence_number_max=maximum, timestamp_min=-UNBOUNDED - 1, timestamp_max=UNBOUNDED)


async def save(endpoints: Endpoints, header: SnapshotHeader, data: bytes) -> None:
    # gRPC would swallow an exception that occurs while it takes the chunks.
    if not isinstance(data, bytes):
        raise TypeError(f"a snapshot is bytes, not {type(data).__name__}: serialize it")
    if len(data) > SNAPSHOT_BYTES_MAX:
        raise ValueError(f"a snapshot of {len(data)} bytes exceeds the limit of 256 MiB: compress or split the state")
    operation = Operation(endpoints, f"snapshot save of {header.persistence_id!r}", "command", len(data) / BYTES_PER_SECOND_MIN)
    while True:
        async with operation.attempt() as attempt:
            return await _upload(attempt, header, data)


async def _upload(attempt: Attempt, header: SnapshotHeader, data: bytes) -> None:
    is_complete = False

    def chunks() -> Iterator[SaveSnapshotRequest]:
        nonlocal is_complete
        for start in range(0, max(len(data), 1), CHUNK_BYTES):
            is_complete = start + CHUNK_BYTES >= len(data)
            yield SaveSnapshotRequest(header=None if start else header, data=data[start : start + CHUNK_BYTES], last=is_complete)

    try:
        await attempt.upload("Streams/SaveSnapshot", chunks(), SaveResponse)
    except AttemptError as error:
        # Nothing is saved without the last chunk. gRPC can hide a node's early refusal behind the failure of the next write.
        if not is_complete:
            error.failure.applied = APPLIED_NO
        raise


async def load(endpoints: Endpoints, request: LoadRequest) -> Snapshot | None:
    operation = Operation(endpoints, f"snapshot load of {request.persistence_id!r}", "read")
    while True:
        async with operation.attempt() as attempt, attempt.stream("Snapshots/Load", request, LoadResponse) as responses:
            if (first := await anext(responses, None)) is None:
                return None
            operation.extend(first.snapshot.bytes_total / BYTES_PER_SECOND_MIN)
            info, data = first.snapshot, b"".join([response.data async for response in responses])
            if len(data) != info.bytes_total:
                raise interrupted("the node ended the stream early")
            metadata = decode_payload(info.metadata) if info.HasField("metadata") else None
            return Snapshot(
                request.persistence_id, info.sequence_number, data, info.manifest, info.serializer_id, metadata, info.timestamp
            )
