"""The blocking API. Each call waits for its asyncio counterpart, whose signature and documentation it shares."""

import inspect
from collections.abc import Callable, Coroutine, Sequence
from functools import wraps
from typing import Any, Concatenate, Self, Unpack

from ._background import wait_for
from ._batch import Batch, handling
from ._client import AsyncClient
from ._consumer import AsyncConsumer, check_handler
from ._groups import AsyncGroups
from ._settings import Options
from ._stream import AsyncStream, Stream


class _Wrapper[A]:
    def __init__(self, inner: A) -> None:
        self._inner = inner


def _adapted[A, **P, T, R](
    method: Callable[Concatenate[A, P], T], adapt: Callable[[T], R]
) -> Callable[Concatenate[_Wrapper[A], P], R]:
    @wraps(method, assigned=("__name__", "__doc__"))
    def call(self: _Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return adapt(method(self._inner, *args, **kwargs))

    return call


def _awaited[A, **P, R](method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[_Wrapper[A], P], R]:
    return _adapted(method, wait_for)


def _iterated[A, **P, T](
    method: Callable[Concatenate[A, P], AsyncStream[T]],
) -> Callable[Concatenate[_Wrapper[A], P], Stream[T]]:
    return _adapted(method, Stream)


class Consumer(_Wrapper[AsyncConsumer]):
    """An iterator of batches. It joins its group when the first is requested, and again after any outage."""

    close = _awaited(AsyncConsumer.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        try:
            return wait_for(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def run(self, handler: Callable[[Batch], object]) -> None:
        """Handles one batch at a time in this thread until `stop` or an interrupt, and then leaves the group.

        A batch is acknowledged if the handler returns, and failed if it raises.
        """
        check_handler(handler)
        with self:
            for batch in self:
                with handling(batch):
                    if inspect.iscoroutine(result := handler(batch)):
                        # Nothing has run, so the batch must not be acknowledged.
                        result.close()
                        batch.fail("the handler is asynchronous")
                        break
            else:
                return
        raise TypeError("the handler is asynchronous: use AsyncClient, or a plain function")

    def stop(self) -> None:
        """Ends the iteration after the current batch. It is safe in any thread, and in a signal handler."""
        self._inner.stop()


class Groups(_Wrapper[AsyncGroups]):
    """The management calls of consumer groups. With access control, all changes need the role `admin`."""

    create = _awaited(AsyncGroups.create)
    get = _awaited(AsyncGroups.get)
    list = _awaited(AsyncGroups.list)
    seek = _awaited(AsyncGroups.seek)
    retry = _awaited(AsyncGroups.retry)
    skip = _awaited(AsyncGroups.skip)
    redeliver = _awaited(AsyncGroups.redeliver)
    pause = _awaited(AsyncGroups.pause)
    resume = _awaited(AsyncGroups.resume)
    delete = _awaited(AsyncGroups.delete)


class Client(_Wrapper[AsyncClient]):
    """A thread-safe, blocking client of one cluster. It connects on the first call.

    A call is retried, on other endpoints too, until its outcome is known or `timeout` ends. All reads are linearizable.
    """

    def __init__(self, endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> None:
        super().__init__(AsyncClient(endpoints, **options))
        self.groups = Groups(self._inner.groups)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    close = _awaited(AsyncClient.close)
    append = _awaited(AsyncClient.append)
    highest = _awaited(AsyncClient.highest)
    read = _iterated(AsyncClient.read)
    delete_events = _awaited(AsyncClient.delete_events)
    save_snapshot = _awaited(AsyncClient.save_snapshot)
    load_snapshot = _awaited(AsyncClient.load_snapshot)
    delete_snapshots = _awaited(AsyncClient.delete_snapshots)
    subscribe = _iterated(AsyncClient.subscribe)
    offset_at = _awaited(AsyncClient.offset_at)
    consume = _adapted(AsyncClient.consume, Consumer)
