"""A batch of a consumer group, and its answer."""

import logging
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from itertools import repeat
from typing import Self

from ._events import ConsumedEvent, decode_consumed
from ._proto.consumers_pb2 import ConsumeRequest, ConsumeResponse

ERROR_CHARACTERS_MAX = 200

log = logging.getLogger(__package__)


class Batch:
    """Whole atomic writes, in order for each persistence id. `with batch:` acknowledges it, or fails it on an exception.

    The first answer counts. It does not block, and may come from any thread.
    """

    def __init__(self, response: ConsumeResponse, send: Callable[[ConsumeRequest], None]) -> None:
        self.events: list[ConsumedEvent] = [
            decode_consumed(journal.persistence_id, stored, generation)
            for journal in response.journals
            for stored, generation in zip(journal.events, journal.generations or repeat(0), strict=False)
        ]
        self.epoch: int = response.epoch
        """Rises whenever ids move between members, so a destination can refuse a member that has lost them. It never falls."""
        self._id = response.batch_id
        self._send = send
        self._answered = threading.Lock()

    def __iter__(self) -> Iterator[ConsumedEvent]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self.ack()
        elif isinstance(error, Exception):  # An interrupt or a cancellation is not the fault of the events.
            self.fail(error)

    def ack(self) -> None:
        """Reports that all events are processed."""
        self._answer(ConsumeRequest(ack=self._id))

    def fail(self, error: str | Exception) -> None:
        """Has the events delivered again, in smaller batches. Operators see the start of `error`."""
        text = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
        # Protobuf refuses lone surrogates, as in the name of a file that is not UTF-8.
        text = text[:ERROR_CHARACTERS_MAX].encode(errors="replace").decode()
        self._answer(ConsumeRequest(fail=ConsumeRequest.Fail(batch_id=self._id, error=text)))

    def _answer(self, answer: ConsumeRequest) -> None:
        if self._answered.acquire(blocking=False):
            self._send(answer)


@contextmanager
def handling(batch: Batch) -> Generator[None]:
    """Answers a batch by the outcome of its handler, whose exception is logged and does not end the consumer."""
    try:
        with batch:
            yield
    except Exception:
        log.exception("The handler failed, so its batch of %d events will be delivered again", len(batch))
