"""The thread whose event loop serves all blocking clients, so that their streams live on while the application works."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Coroutine, Generator
from typing import Any

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_process = 0


def wait_for[R](coroutine: Coroutine[Any, Any, R]) -> R:
    global _loop, _process
    with _lock:
        if _loop is None:
            _loop, _process = asyncio.new_event_loop(), os.getpid()
            threading.Thread(target=_loop.run_forever, name="cairn-client", daemon=True).start()
    if _process != os.getpid():
        coroutine.close()
        raise RuntimeError("a Cairn client was used before this process forked: make the first call after the fork, or use spawn")
    future = asyncio.run_coroutine_threadsafe(coroutine, _loop)
    try:
        return future.result()
    finally:
        future.cancel()  # After a KeyboardInterrupt, the call would go on.


def next_of[T](items: AsyncIterator[T]) -> T | None:
    async def advance() -> T | None:
        return await anext(items, None)

    return wait_for(advance())


def iterate[T](items: AsyncIterator[T]) -> Generator[T]:
    """The loop closes an abandoned asynchronous generator by itself, once this one drops it."""
    while (item := next_of(items)) is not None:
        yield item
