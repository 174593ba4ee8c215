"""Iterators that end only when their stream is complete.

A generator is finished by any exception that passes through it, including a cancellation, and then looks exhausted.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import suppress

from ._background import wait_for
from ._errors import CairnError
from ._process import check_process, is_forked


class AsyncStream[T](AsyncIterator[T]):
    """The items of a read or a subscription. It continues after a cancelled wait, and repeats the error that ended it."""

    def __init__(self, chunks: AsyncGenerator[Iterable[T]]) -> None:
        self._chunks = chunks
        self._items: Iterator[T] = iter(())
        self._fetch: asyncio.Task[Iterable[T] | Exception] | None = None
        self._end: Exception | None = None

    async def __anext__(self) -> T:
        while True:
            for item in self._items:
                return item
            self._items = iter(await self._next_chunk())

    async def aclose(self) -> None:
        """Releases the stream. Iterating over it afterwards is an error, unless it was complete."""
        self._items = iter(())
        self._end = self._end or CairnError("the stream is closed")
        if self._fetch is not None:
            self._fetch.cancel()
            await asyncio.wait([self._fetch])
        await self._chunks.aclose()

    def __del__(self) -> None:
        # The loop closes an abandoned generator by itself, but not while a task waits in it.
        if self._fetch is not None and not is_forked():
            with suppress(RuntimeError):  # The loop is closed.
                self._fetch.get_loop().call_soon_threadsafe(self._fetch.cancel)

    async def _next_chunk(self) -> Iterable[T]:
        if self._end is None:
            check_process()
            # In a task of its own, which a cancellation of the caller leaves running for the next call.
            self._fetch = fetch = self._fetch or asyncio.create_task(_outcome(self._chunks.__anext__))
            await asyncio.wait([fetch])
            if self._end is None:
                if fetch is not self._fetch:
                    raise RuntimeError("another task is iterating over this stream: give each task its own")
                self._fetch = None
                outcome = CairnError("the stream was cancelled: start a new one") if fetch.cancelled() else fetch.result()
                if not isinstance(outcome, Exception):
                    return outcome
                self._end = outcome
        raise self._end


async def _outcome[T](call: Callable[[], Awaitable[T]]) -> T | Exception:
    try:
        return await call()
    except Exception as error:  # noqa: BLE001 - The caller raises it.
        return error


class Stream[T](Iterator[T]):
    """The items of a read or a subscription. After an error or an interrupt, it raises instead of ending."""

    def __init__(self, inner: AsyncStream[T]) -> None:
        self._inner = inner
        self._items: Iterator[T] = iter(())
        self._is_interrupted = False

    def __next__(self) -> T:
        while True:
            for item in self._items:
                return item
            if self._is_interrupted:
                raise CairnError("the stream was interrupted: start a new one after the last event that you have")
            # An exception of a signal handler can lose a chunk on its way between the threads.
            self._is_interrupted = True
            outcome = wait_for(_outcome(self._inner._next_chunk))
            self._items = iter(() if isinstance(outcome, Exception) else outcome)
            self._is_interrupted = False
            if isinstance(outcome, Exception):
                raise StopIteration if isinstance(outcome, StopAsyncIteration) else outcome

    def close(self) -> None:
        """Releases the stream. Iterating over it afterwards is an error, unless it was complete."""
        self._items = iter(())
        wait_for(self._inner.aclose())
