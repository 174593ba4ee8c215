"""Events as the application writes and reads them."""

from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from ._decode import decode
from ._proto import common_pb2 as common
from ._times import from_micros

# The adapter manifest with which the JVM plugins and the Rust actors record the deletion of a durable state.
STATE_DELETED = "cairn.state.deleted"


@dataclass(frozen=True, slots=True)
class Payload:
    """A serialized value. Cairn returns all three fields as they were written."""

    data: bytes
    manifest: str = ""
    serializer_id: int = 0

    def decode(self) -> Any:
        """The value of JSON or CBOR data, gzipped or not. Raises `ValueError` for anything else."""
        return decode(self.data, self.serializer_id)


@dataclass(frozen=True, slots=True)
class NewEvent:
    """An event to append. The manifest usually names its type."""

    data: bytes
    _: KW_ONLY
    manifest: str = ""
    serializer_id: int = 0
    tags: Collection[str] = ()
    metadata: Payload | None = None


@dataclass(frozen=True, slots=True)
class Event:
    """A stored event."""

    persistence_id: str
    sequence_number: int
    data: bytes
    manifest: str
    serializer_id: int
    adapter_manifest: str
    tags: frozenset[str]
    metadata: Payload | None
    time: datetime
    """The start of 1970 if the event was migrated without a time."""
    writer_id: str
    write_first: int
    """The first sequence number of its atomic write."""
    deleted: bool

    @property
    def state_deleted(self) -> bool:
        """Whether the event records that a durable state was deleted. It then has no data."""
        return self.adapter_manifest == STATE_DELETED

    def decode(self) -> Any:
        """The value of JSON or CBOR data, gzipped or not. Raises `ValueError` for anything else."""
        if self.state_deleted:
            raise ValueError("the event deletes a durable state, so it has no value: check state_deleted first")
        return decode(self.data, self.serializer_id)


class EventKey(NamedTuple):
    """Identifies an event among those of its persistence id. It rises within the id, and is the same in every delivery.

    Unlike a sequence number, it is never used for another event, even after a restore.
    """

    generation: int
    """0 until the cluster is restored. Each restore draws a higher one for the events that are written after it."""
    position: int
    """The event's position in its shard."""


@dataclass(frozen=True, slots=True)
class ConsumedEvent(Event):
    """An event of a consumer group. To handle it once, store its key with its results."""

    key: EventKey


def encode_payload(payload: Payload | NewEvent | None) -> common.Payload | None:
    if payload is None:
        return None
    return common.Payload(data=payload.data, manifest=payload.manifest, serializer_id=payload.serializer_id)


def decode_payload(payload: common.Payload) -> Payload:
    return Payload(payload.data, payload.manifest, payload.serializer_id)


def encode_event(event: NewEvent | bytes, sequence_number: int) -> common.Event:
    if not isinstance(event, NewEvent):
        event = NewEvent(event)
    if not isinstance(event.data, bytes):
        raise TypeError(
            f"an event is bytes or a NewEvent of bytes, not {type(event.data).__name__}: serialize each as one argument"
        )
    if isinstance(event.tags, str):
        raise TypeError(f"tags is a collection of strings: use [{event.tags!r}]")
    # Sorted, so that a repeated append is identical in another process too.
    tags = sorted(set(event.tags))
    return common.Event(
        sequence_number=sequence_number, payload=encode_payload(event), tags=tags, metadata=encode_payload(event.metadata)
    )


def decode_event(persistence_id: str, stored: common.StoredEvent) -> Event:
    return _decode_as(Event, persistence_id, stored)


def decode_consumed(persistence_id: str, stored: common.StoredEvent, generation: int) -> ConsumedEvent:
    return _decode_as(partial(ConsumedEvent, key=EventKey(generation, stored.position)), persistence_id, stored)


def _decode_as[E: Event](kind: Callable[..., E], persistence_id: str, stored: common.StoredEvent) -> E:
    event = stored.event
    payload = event.payload
    return kind(
        persistence_id=persistence_id,
        sequence_number=event.sequence_number,
        data=payload.data,
        manifest=payload.manifest,
        serializer_id=payload.serializer_id,
        adapter_manifest=event.adapter_manifest,
        tags=frozenset(event.tags),
        metadata=decode_payload(event.metadata) if event.HasField("metadata") else None,
        time=from_micros(stored.timestamp_micros),
        writer_id=stored.writer_id,
        write_first=stored.write_first,
        deleted=stored.deleted,
    )
