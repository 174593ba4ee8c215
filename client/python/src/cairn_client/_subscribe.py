"""Follows the events of all journals in pages of whole atomic writes."""

from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass

from ._endpoints import Endpoints
from ._events import Event, decode_event
from ._failures import interrupted
from ._operation import Operation
from ._proto.streams_pb2 import SubscribedEvent, SubscribeRequest, SubscribeResponse


@dataclass(frozen=True, slots=True)
class Page:
    """Whole atomic writes of a subscription. A page without events only reports progress."""

    events: list[Event]
    offset: bytes
    """Resumes after this page. Store it with the results of the events."""
    caught_up: bool
    """Whether every event that was stored when the subscription began has been delivered."""

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)


async def pages(endpoints: Endpoints, request: SubscribeRequest) -> AsyncGenerator[list[Page]]:
    operation = Operation(endpoints, "subscription", "read" if request.current else "live")
    while True:
        async with operation.attempt() as attempt, attempt.stream("Streams/Subscribe", request, SubscribeResponse) as responses:
            # A new stream starts before the unfinished write, so it needs nothing from the old one.
            writes = WholeWrites()
            async for response in responses:
                if page := writes.add(response):
                    operation.progressed()
                    request.offset = page.offset
                    yield [page]
                    if request.current and page.caught_up:
                        return
            raise interrupted("the node ended the stream early")


class WholeWrites:
    """Holds back the start of an atomic write until its end arrives."""

    def __init__(self) -> None:
        self._held: list[SubscribedEvent] = []
        self._continues_at = 0

    def add(self, response: SubscribeResponse) -> Page | None:
        # Within one stream, the announced event is missing only if it was deleted, and the held ones with it.
        continues = self._held and response.events and self._is_announced(response.events[0])
        self._continues_at = response.write_goes_on_at
        events = [*self._held, *response.events] if continues else list(response.events)
        end, offset = len(events), response.offset
        if response.write_continues:
            while end and _write_of(events[end - 1]) == _write_of(events[-1]):
                end -= 1
        self._held = events[end:]
        if self._held:
            if not end:
                return None
            offset = events[end - 1].offset
        decoded = [decode_event(event.persistence_id, event.event) for event in events[:end]]
        return Page(decoded, offset, response.caught_up)

    def _is_announced(self, event: SubscribedEvent) -> bool:
        # Nodes of release 0.3.0 announce no position.
        return _write_of(event) == _write_of(self._held[0]) and self._continues_at in (0, event.event.position)


def _write_of(event: SubscribedEvent) -> tuple[str, int]:
    return event.persistence_id, event.event.write_first
