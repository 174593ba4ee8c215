"""The thread whose event loop serves all blocking clients, so that their streams live on while the application works."""

import asyncio
import sys
import threading
from collections.abc import Coroutine
from queue import Empty, SimpleQueue
from typing import Any

from ._process import check_process

# A signal does not wake a thread if it arrives just before the wait, or goes to another thread.
SIGNAL_CHECK_SECONDS = 0.1
THREAD_NAME = "cairn-client"

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


def wait_for[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Runs a call in the loop. A KeyboardInterrupt may come at any line, and could leave a `concurrent.futures.Future` locked."""
    try:
        loop = _running_loop()
    except BaseException:
        coroutine.close()
        raise
    started: list[asyncio.Task[R]] = []
    finished = SimpleQueue[asyncio.Task[R]]()

    def start() -> None:
        started.append(loop.create_task(coroutine))
        started[0].add_done_callback(finished.put)

    def cancel() -> None:
        if started:
            started[0].cancel()
        else:
            coroutine.close()

    try:
        loop.call_soon_threadsafe(start)
        while (task := _poll(finished)) is None:
            pass
    except BaseException:
        loop.call_soon_threadsafe(cancel)
        raise
    return task.result()


def _poll[T](queue: SimpleQueue[T]) -> T | None:
    try:
        return queue.get(timeout=SIGNAL_CHECK_SECONDS)
    except Empty:
        return None


def _running_loop() -> asyncio.AbstractEventLoop:
    global _loop
    check_process()
    if sys.is_finalizing() or threading.current_thread().name == THREAD_NAME:
        raise RuntimeError("a blocking Cairn call would never return here: do not call it from a finalizer or a log handler")
    with _lock:
        if _loop is None:
            created = SimpleQueue[asyncio.AbstractEventLoop | OSError]()
            threading.Thread(target=_run_loop, args=[created], name=THREAD_NAME, daemon=True).start()
            if isinstance(loop := created.get(), OSError):
                raise loop
            _loop = loop
        return _loop


def _run_loop(created: SimpleQueue[asyncio.AbstractEventLoop | OSError]) -> None:
    """The thread creates its loop, so an interrupt cannot leave one that nothing runs, and gevent ties it to this thread."""
    try:
        loop = asyncio.new_event_loop()
    except OSError as error:
        created.put(error)
        return
    created.put(loop)
    loop.run_forever()
