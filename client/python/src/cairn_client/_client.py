"""The asyncio client, which turns arguments into requests."""

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Sequence
from datetime import datetime
from typing import Self, Unpack

from . import _append, _read, _snapshots, _subscribe
from ._consumer import AsyncConsumer
from ._endpoints import Endpoints
from ._events import Event, NewEvent, Payload, encode_event, encode_payload
from ._groups import AsyncGroups
from ._operation import Operation
from ._proto import journal_pb2 as journal
from ._proto import snapshot_pb2 as snapshot
from ._proto import streams_pb2 as streams
from ._proto.consumers_pb2 import ConsumeRequest
from ._settings import Options, check_positive, check_text, resolve
from ._stream import AsyncStream
from ._times import to_micros

SLICES = 1024


class AsyncClient:
    """A client of one cluster, for the tasks of one event loop. It connects on the first call.

    A call is retried, on other endpoints too, until its outcome is known or `timeout` ends. All reads are linearizable.
    """

    def __init__(self, endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> None:
        self._endpoints = Endpoints(resolve(endpoints, **options))
        self._members: set[AsyncConsumer] = set()
        self.groups = AsyncGroups(self._endpoints)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the consumers, and then the connections. Calls in progress fail."""
        try:
            await asyncio.gather(*(member.close() for member in self._members))
        finally:
            await self._endpoints.close()

    async def append(self, persistence_id: str, *events: NewEvent | bytes, after: int, writer_id: str | None = None) -> int:
        """Stores all events or none, at most once, if the journal ends at `after`. Returns the number of the last one.

        Raises `ConflictError` if the journal ends elsewhere. Each call is a new writer unless it has a `writer_id`, which is
        fenced once another writer has appended.
        """
        if not events:
            raise ValueError("there is nothing to append: pass at least one event")
        if after < 0:
            raise ValueError(f"after is {after}: pass the journal's highest sequence number, or 0 for a new journal")
        check_text(writer_id=writer_id)
        write = journal.AtomicWrite(events=[encode_event(event, number) for number, event in enumerate(events, after + 1)])
        # With a shared id, the node would take the equal events of a competing call for a retry, and both would succeed.
        writer_id = writer_id or secrets.token_urlsafe(12)
        request = journal.WriteRequest(persistence_id=persistence_id, writer_id=writer_id, after=after, atomic_writes=[write])
        await _append.write(self._endpoints, request)
        return after + len(events)

    async def highest(self, persistence_id: str) -> int:
        """The journal's highest sequence number, even if that event is deleted. 0 if it was never written."""
        return (await self._state(persistence_id)).highest

    def read(
        self,
        persistence_id: str,
        *,
        start: int | None = None,
        end: int | None = None,
        backward: bool = False,
        limit: int | None = None,
        last: int | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        include_deleted: bool = False,
    ) -> AsyncStream[Event]:
        """Iterates over one state of a journal. Bounds are inclusive. `limit` takes the first events, and `last` the newest."""
        if limit is not None and last is not None:
            raise ValueError("pass either limit or last, not both")
        request = streams.ReadRequest(
            persistence_id=persistence_id,
            sequence_number_min=start,
            sequence_number_max=end,
            backward=backward,
            limit=limit,
            last=last,
            since_micros=to_micros(since),
            until_micros=to_micros(until),
            include_deleted=include_deleted,
        )
        return AsyncStream(_read.pages(self._endpoints, request))

    async def delete_events(self, persistence_id: str, *, to: int, permanent: bool = False) -> None:
        """Deletes the events up to and including `to`. If `permanent`, their space is reclaimed."""
        started = time.monotonic()
        # With this state, a retry spares the events that are written or undeleted in the meantime.
        known = await self._state(persistence_id)
        request = journal.DeleteToRequest(persistence_id=persistence_id, to=min(to, known.highest), permanent=permanent)
        if known.HasField("revisions"):
            request.revisions = known.revisions
        operation = Operation(self._endpoints, f"deletion in {persistence_id!r}", "command", started=started)
        await operation.unary("Journal/DeleteTo", request, journal.DeleteToResponse)

    async def save_snapshot(
        self,
        persistence_id: str,
        sequence_number: int,
        data: bytes,
        *,
        manifest: str = "",
        serializer_id: int = 0,
        metadata: Payload | None = None,
    ) -> None:
        """Saves the state after the event `sequence_number` atomically, replacing any snapshot at that number."""
        header = streams.SnapshotHeader(
            persistence_id=persistence_id,
            sequence_number=sequence_number,
            manifest=manifest,
            serializer_id=serializer_id,
            metadata=encode_payload(metadata),
        )
        await _snapshots.save(self._endpoints, header, data)

    async def load_snapshot(self, persistence_id: str, *, to: int | None = None) -> _snapshots.Snapshot | None:
        """Loads the snapshot with the highest sequence number, or the highest up to and including `to`."""
        request = snapshot.LoadRequest(persistence_id=persistence_id, criteria=_snapshots.up_to(to))
        return await _snapshots.load(self._endpoints, request)

    async def delete_snapshots(self, persistence_id: str, *, to: int) -> None:
        """Deletes the snapshots up to and including `to`. A retry spares those that are saved in the meantime."""
        started = time.monotonic()
        saves = (await self._state(persistence_id)).saves
        request = snapshot.DeleteSnapshotsRequest(persistence_id=persistence_id, criteria=_snapshots.up_to(to), saves_read=saves)
        operation = Operation(self._endpoints, f"snapshot deletion of {persistence_id!r}", "command", started=started)
        await operation.unary("Snapshots/DeleteMatching", request, snapshot.DeleteSnapshotsResponse)

    def subscribe(
        self,
        *,
        offset: bytes | None = None,
        prefix: str = "",
        tag: str = "",
        slices: range | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        include_deleted: bool = False,
        current: bool = False,
    ) -> AsyncStream[_subscribe.Page]:
        """Iterates over pages of the matching events after `offset`, and then waits for new ones, unless `current` is set."""
        if slices is not None and not (slices.step == 1 and 0 <= slices.start < slices.stop <= SLICES):
            raise ValueError(f"slices is {slices}: use a non-empty part of range({SLICES}), without a step")
        request = streams.SubscribeRequest(
            offset=offset,
            persistence_id_prefix=prefix,
            tag=tag,
            slice_min=slices[0] if slices else None,
            slice_max=slices[-1] if slices else None,
            since_micros=to_micros(since),
            until_micros=to_micros(until),
            include_deleted=include_deleted,
            current=current,
        )
        return AsyncStream(_subscribe.pages(self._endpoints, request))

    async def offset_at(self, time: datetime) -> bytes:
        """The offset of a subscription just before the first event at or after a time."""
        request = streams.OffsetAtRequest(time_micros=to_micros(time))
        operation = Operation(self._endpoints, "search for an offset", "read")
        return (await operation.unary("Streams/OffsetAt", request, streams.OffsetAtResponse)).offset

    def consume(
        self, group: str, *, member: str | None = None, batch_events_max: int | None = None, window: int | None = None
    ) -> AsyncConsumer:
        """A member of a group, which gets each event at least once. `window` is the most batches that it has unanswered."""
        check_text(member=member)
        check_positive(batch_events_max=batch_events_max, window=window)
        member = member or f"{socket.gethostname()[:100]}:{os.getpid()}"
        join = ConsumeRequest.Join(group=group, member=member, batch_events_max=batch_events_max, window=window)
        return AsyncConsumer(self._endpoints, join, self._members)

    async def _state(self, persistence_id: str) -> journal.HighestResponse:
        operation = Operation(self._endpoints, f"read of {persistence_id!r}", "read")
        request = journal.HighestRequest(persistence_id=persistence_id)
        return await operation.unary("Journal/Highest", request, journal.HighestResponse)
