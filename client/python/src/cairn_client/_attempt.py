"""The RPCs of one attempt, on one connection. Each fails with an `AttemptError`."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
from google.protobuf.message import Message

from ._endpoints import Connection, Endpoints
from ._failures import interrupted, of_status
from ._proto.cluster_pb2 import StatusRequest, StatusResponse

# Silence is counted in ticks, so that a blocked event loop is not mistaken for a dead node.
SILENCE_TICKS = 10


class Attempt:
    def __init__(self, endpoints: Endpoints, connection: Connection, seconds: float, silence: Callable[[], float]) -> None:
        self._endpoints = endpoints
        self._connection = connection
        self._seconds = seconds
        self._silence = silence

    async def connect(self) -> None:
        """Tries a new connection with a harmless call, so that a node that is down leaves no command's outcome in doubt."""
        if self._connection.is_established:
            return
        status = await self.unary("Cluster/Status", StatusRequest(), StatusResponse)
        if not status.nodes:
            raise interrupted("the node has not joined a cluster yet")
        # Another cluster may reuse an address later.
        self._endpoints.cluster_id = self._endpoints.cluster_id or status.cluster_id
        self._connection.has_responded = True

    async def unary[R: Message](self, method: str, request: Message, response: type[R]) -> R:
        call: Awaitable[R] = self._start("unary_unary", method, request, response, self._seconds)
        return await _result(call, self._seconds)

    async def upload[R: Message](self, method: str, requests: Iterator[Message], response: type[R]) -> R:
        call: Awaitable[R] = self._start("stream_unary", method, requests, response, self._seconds)
        return await _result(call, self._seconds)

    @asynccontextmanager
    async def stream[R: Message](
        self, method: str, request: Message | AsyncIterator[Message], response: type[R]
    ) -> AsyncGenerator[AsyncIterator[R]]:
        """The responses of a call that has no deadline, but fails if the node stops responding."""
        call = self._start("unary_stream" if isinstance(request, Message) else "stream_stream", method, request, response, None)
        try:
            yield _Responses(aiter(call), self._silence)
        finally:
            call.cancel()

    def _start(self, kind: str, method: str, request: object, response: type[Message], seconds: float | None) -> Any:
        if self._endpoints.is_closed:
            raise interrupted("the client is closed")
        rpc = getattr(self._connection.channel, kind)(f"/cairn.v1.{method}", _serialize, response.FromString)
        return rpc(request, timeout=seconds, metadata=self._endpoints.metadata())


class _Responses[R](AsyncIterator[R]):
    def __init__(self, messages: AsyncIterator[R], silence: Callable[[], float]) -> None:
        self._messages = messages
        self._silence = silence

    async def __anext__(self) -> R:
        if (message := await _result(anext(self._messages, None), self._silence())) is None:
            raise StopAsyncIteration
        return message


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


async def _result[R](call: Awaitable[R], seconds: float) -> R:
    """It keeps the time itself, because gRPC's deadline never fires once its threads are lost, as after a fork."""
    waiting = asyncio.ensure_future(call)
    try:
        for _ in range(SILENCE_TICKS):
            await asyncio.wait([waiting], timeout=seconds / SILENCE_TICKS)
            if waiting.cancelled():  # gRPC does this when its channel is closed.
                raise interrupted("the connection was closed")
            if waiting.done():
                return waiting.result()
        raise interrupted("no response in time", timed_out=True)
    except grpc.aio.AioRpcError as error:
        raise of_status(error) from None
    finally:
        if not waiting.cancel() and not waiting.cancelled():
            waiting.exception()  # Otherwise asyncio would log one that arrived together with a cancellation.
