"""Reads a range of one journal, and resumes after the last event if the stream breaks."""

from collections.abc import AsyncGenerator

from ._endpoints import Endpoints
from ._events import Event, decode_event
from ._failures import interrupted, refused
from ._operation import Operation
from ._proto.common_pb2 import REASON_GONE
from ._proto.streams_pb2 import ReadRequest, ReadResponse


async def pages(endpoints: Endpoints, request: ReadRequest) -> AsyncGenerator[list[Event]]:
    operation = Operation(endpoints, f"read of {request.persistence_id!r}", "read")
    has_delivered, hidden_to = False, 0
    while True:
        async with operation.attempt() as attempt, attempt.stream("Streams/Read", request, ReadResponse) as responses:
            state = None
            async for response in responses:
                if response.HasField("state"):
                    state = response.state
                    now_hidden_to = state.removed_to if request.include_deleted else state.deleted_to
                    if not has_delivered:
                        hidden_to, highest = now_hidden_to, state.highest
                    elif now_hidden_to > hidden_to and now_hidden_to >= request.sequence_number_min:
                        raise refused(REASON_GONE, "events were deleted during the read: start a new one")
                if response.events:
                    operation.progressed()
                    has_delivered = True
                    yield [decode_event(request.persistence_id, stored) for stored in response.events]
                    if not _narrow(request, response, highest):
                        return
            if state is None:
                raise interrupted("the node ended the stream early")
            return


def _narrow(request: ReadRequest, delivered: ReadResponse, highest: int) -> bool:
    """Reduces the request to what is left of the journal's first state. Returns whether anything is."""
    last = delivered.events[-1].event.sequence_number
    end = min(highest, request.sequence_number_max) if request.HasField("sequence_number_max") else highest
    if request.backward:
        request.sequence_number_max = last - 1
    elif last < end:
        request.sequence_number_min, request.sequence_number_max = last + 1, end
    else:
        return False
    if count := request.WhichOneof("count"):
        request.limit = getattr(request, count) - len(delivered.events)
        if request.limit == 0:
            return False
    return max(request.sequence_number_min, 1) <= request.sequence_number_max
