"""Refuses the kinds of process in which gRPC would hang instead of failing."""

import os
import threading

_owner: int | None = None


def check_process() -> None:
    """Call it before any use of gRPC, whose threads belong to the first process that passes."""
    global _owner
    if is_forked():
        raise RuntimeError("a Cairn client was used before this process forked: make the first call after the fork, or use spawn")
    if getattr(threading.get_ident, "__module__", None) != "_thread":
        raise RuntimeError(
            "a Cairn client needs real threads, which gevent or eventlet has replaced: "
            "use a worker with threads or asyncio, or gevent's patch_all(thread=False, queue=False)"
        )
    _owner = os.getpid()


def is_forked() -> bool:
    return _owner not in (None, os.getpid())
