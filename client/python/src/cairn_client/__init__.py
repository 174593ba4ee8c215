"""A client for Cairn. `Client` blocks, and `AsyncClient` has the same calls for asyncio."""

from ._batch import Batch
from ._blocking import Client, Consumer, Groups
from ._client import AsyncClient
from ._consumer import AsyncConsumer
from ._errors import CairnError, ConflictError, UnknownOutcomeError
from ._events import ConsumedEvent, Event, EventKey, NewEvent, Payload
from ._groups import AsyncGroups, BlockedJournal, Group, GroupMember
from ._snapshots import Snapshot
from ._stream import AsyncStream, Stream
from ._subscribe import Page

__all__ = [
    "AsyncClient",
    "AsyncConsumer",
    "AsyncGroups",
    "AsyncStream",
    "Batch",
    "BlockedJournal",
    "CairnError",
    "Client",
    "ConflictError",
    "ConsumedEvent",
    "Consumer",
    "Event",
    "EventKey",
    "Group",
    "GroupMember",
    "Groups",
    "NewEvent",
    "Page",
    "Payload",
    "Snapshot",
    "Stream",
    "UnknownOutcomeError",
]
