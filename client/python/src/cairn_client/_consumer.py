"""A member of a consumer group."""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Self

from ._attempt import Attempt
from ._batch import Batch, handling
from ._endpoints import Endpoints
from ._failures import AttemptError, interrupted
from ._operation import Operation
from ._process import check_process
from ._proto.consumers_pb2 import ConsumeRequest, ConsumeResponse

type Requests = asyncio.Queue[ConsumeRequest]

log = logging.getLogger(__package__)


class AsyncConsumer:
    """An iterator of batches. It joins its group when the first is requested, and again after any outage."""

    def __init__(self, endpoints: Endpoints, join: ConsumeRequest.Join, members: set[AsyncConsumer]) -> None:
        self._endpoints = endpoints
        self._join = join
        self._members = members
        self._task: asyncio.Task[None] | None = None
        self._requests: Requests | None = None  # Of the stream that the group has confirmed.
        self._batches: deque[Batch] = deque()
        self._changed = asyncio.Event()
        self._is_wanted = asyncio.Event()
        self._is_stopped = False
        self._paused = ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        check_process()
        # Sends the answers so far, because the application may block the loop while it handles the next batch.
        await asyncio.sleep(0)
        if self._requests is not None and not self._is_stopped:
            await self._requests.join()
        while not self._is_stopped:
            if self._task is None:
                self._task = asyncio.create_task(self._stay_joined())
                self._task.add_done_callback(lambda _: self._changed.set())
                self._members.add(self)
            if self._task.done():
                self._task.result()
            if self._batches:
                self._is_wanted.clear()
                return self._batches.popleft()
            self._is_wanted.set()
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def run(self, handler: Callable[[Batch], object]) -> None:
        """Handles one batch at a time until `stop` or a cancellation, and then leaves the group.

        A batch is acknowledged if the handler returns, and failed if it raises. A plain function runs in a thread.
        """
        check_handler(handler)
        async with self:
            async for batch in self:
                with handling(batch):
                    is_async = inspect.iscoroutinefunction(handler)
                    result = handler(batch) if is_async else await asyncio.to_thread(handler, batch)
                    if inspect.isawaitable(result):
                        await result

    def stop(self) -> None:
        """Ends the iteration after the current batch. It is safe in any thread, and in a signal handler."""
        self._is_stopped = True
        self._soon(self._changed.set)

    async def close(self) -> None:
        """Leaves the group, and waits until it has the answers that were given. Unanswered batches go to other members."""
        self.stop()
        if self._task is None:
            return
        check_process()
        try:
            await asyncio.sleep(0)  # Lets the pending answers reach the queue.
            if self._requests is not None:
                self._requests.shutdown()
                _, pending = await asyncio.wait([self._task], timeout=self._endpoints.settings.timeout)
                if pending:
                    self._warn_of_repeats("no response in time")
        finally:
            self._members.discard(self)
            self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _stay_joined(self) -> None:
        operation = Operation(self._endpoints, f"consumer of group {self._join.group!r}", "live")
        while not self._is_stopped:
            # A member whose handler is stuck would only take ids from the others.
            await self._is_wanted.wait()
            async with operation.attempt() as attempt:
                try:
                    await self._receive(attempt, operation)
                except AttemptError as error:
                    if not self._is_stopped:
                        raise
                    self._warn_of_repeats(str(error))

    async def _receive(self, attempt: Attempt, operation: Operation) -> None:
        # An answer counts only on the stream that delivered its batch, so each stream has its own queue.
        requests: Requests = asyncio.Queue()
        requests.put_nowait(ConsumeRequest(join=self._join))
        try:
            async with attempt.stream("Consumers/Consume", _drain(requests), ConsumeResponse) as responses:
                async for response in responses:
                    operation.progressed()
                    self._requests = requests
                    if response.batch_id:
                        self._batches.append(Batch(response, lambda answer: self._soon(partial(_offer, requests, answer))))
                        self._changed.set()
                    else:
                        self._note_pause(response.paused)
            if not self._is_stopped:
                raise interrupted("the node ended the stream early")
        finally:
            self._requests = None
            self._batches.clear()
            requests.shutdown(immediate=True)

    def _soon(self, callback: Callable[[], None]) -> None:
        if self._task is not None:
            with suppress(RuntimeError):  # The loop is closed, and the stream with it.
                self._task.get_loop().call_soon_threadsafe(callback)

    def _note_pause(self, reason: str) -> None:
        """Every heartbeat repeats the reason, on a new stream too."""
        if reason and reason != self._paused:
            log.warning("The consumer of group %r gets no events. %s", self._join.group, reason)
        self._paused = reason

    def _warn_of_repeats(self, cause: str) -> None:
        log.warning("Group %r did not confirm the last answers, so it may repeat their batches: %s", self._join.group, cause)


def check_handler(handler: object) -> None:
    """Such a handler would fail every batch, or have it acknowledged without doing anything."""
    if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler must be a function that takes a batch and does not yield")


def _offer(requests: Requests, answer: ConsumeRequest) -> None:
    with suppress(asyncio.QueueShutDown):
        requests.put_nowait(answer)


async def _drain(requests: Requests) -> AsyncIterator[ConsumeRequest]:
    with suppress(asyncio.QueueShutDown):
        while True:
            request = await requests.get()
            requests.task_done()
            yield request
