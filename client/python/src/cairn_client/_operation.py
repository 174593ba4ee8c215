"""One call with its retries, pauses and failover."""

import asyncio
import logging
import math
import random
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Literal

from google.protobuf.message import Message

from ._attempt import Attempt
from ._endpoints import Connection, Endpoints
from ._errors import CairnError, ConflictError, UnknownOutcomeError
from ._failures import AttemptError
from ._proto import common_pb2 as common

PAUSE_SECONDS_MIN = 0.01
PAUSE_SECONDS_MAX = 0.4
ATTEMPT_SECONDS_MIN = 0.4
WARNING_INTERVAL_SECONDS = 30
# A node sends something on a live stream at least every 10 s.
LIVE_SILENCE_SECONDS = 15

# Another node may have an intact copy, or be further in a rolling change of credentials or versions.
DIFFERS_BY_NODE = frozenset({common.REASON_DAMAGED, common.REASON_UNAUTHENTICATED, common.REASON_UNAVAILABLE})
FAILS_OVER = DIFFERS_BY_NODE | {common.REASON_NOT_LEADER, common.REASON_NO_LEADER, common.REASON_BEHIND, common.REASON_UNKNOWN}

log = logging.getLogger(__package__)


class Operation:
    """Use it as `while True: async with operation.attempt() as attempt: ...`, and leave the loop on success.

    A `command` changes the cluster, so its outcome can be unknown. A `live` stream never gives up once it has made progress.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        description: str,
        kind: Literal["read", "command", "live"],
        extra_seconds: float = 0,
        started: float | None = None,
    ) -> None:
        """The steps of one call share its timeout if they have the same `started`, a value of `time.monotonic`."""
        self.may_be_applied = False
        self._endpoints = endpoints
        self._description = description
        self._kind = kind
        self._extra_seconds = extra_seconds
        self._allowed = endpoints.settings.timeout + extra_seconds
        self._reset(started or time.monotonic())

    def progressed(self) -> None:
        """Gives a stream new time. That starts with the wait that fails, because the application may hold it up until then."""
        self._reset(None)
        if self._kind == "live":
            self._allowed = math.inf

    def extend(self, seconds: float) -> None:
        """Allows for a transfer whose size has become known. Repeating it adds nothing."""
        self._allowed = self._endpoints.settings.timeout + seconds

    async def unary[R: Message](self, method: str, request: Message, response: type[R]) -> R:
        while True:
            async with self.attempt() as attempt:
                return await attempt.unary(method, request, response)

    @asynccontextmanager
    async def attempt(self) -> AsyncGenerator[Attempt]:
        """Absorbs an `AttemptError` of the block after a pause, or turns it into a `CairnError` to give up."""
        is_sent = False
        while not is_sent:
            if self._endpoints.is_closed:
                raise self._error(common.Failure(message="the client is closed"))
            connection = self._endpoints.acquire()
            try:
                await Attempt(self._endpoints, connection, self._limited(self._attempt_seconds), self._silence).connect()
                is_sent = True
                seconds = self._limited(self._attempt_seconds + self._extra_seconds)
                yield Attempt(self._endpoints, connection, seconds, self._silence)
                return
            except AttemptError as error:
                pause = self._pause_after(error, connection, is_sent)
            finally:
                await self._endpoints.release(connection)
            await asyncio.sleep(pause)

    def _reset(self, started: float | None) -> None:
        self._started = started
        self._pause = PAUSE_SECONDS_MIN
        self._refusals = 0
        self._next_warning = 0.0
        # Leaves time for another endpoint if this one is silent.
        self._attempt_seconds = self._endpoints.settings.timeout / 5

    def _remaining(self) -> float:
        return self._allowed if self._started is None else self._started + self._allowed - time.monotonic()

    def _limited(self, seconds: float) -> float:
        return min(seconds, max(self._remaining(), PAUSE_SECONDS_MIN))

    def _silence(self) -> float:
        """How long a stream may take for its next message."""
        return self._limited(max(self._attempt_seconds, LIVE_SILENCE_SECONDS if self._kind == "live" else 0))

    def _pause_after(self, error: AttemptError, connection: Connection, is_sent: bool) -> float:
        failure, now = error.failure, time.monotonic()
        self._started = self._started or now - (self._silence() if error.timed_out else 0)
        if error.is_final:
            self.may_be_applied = False
        elif is_sent and self._kind == "command" and failure.applied != common.APPLIED_NO:
            self.may_be_applied = True
        if error.timed_out:
            # The node may be slow and not dead.
            self._attempt_seconds = min(2 * self._attempt_seconds, self._endpoints.settings.timeout)

        # Any node serves a read, but a command would meet the same overloaded leader.
        if failure.reason in FAILS_OVER or (failure.reason == common.REASON_OVERLOADED and self._kind != "command"):
            self._endpoints.fail_over(connection)
        if failure.reason == common.REASON_UNAUTHENTICATED:
            self._endpoints.reload_soon()
        if error.is_final or failure.retry == common.RETRY_NO:
            self._refusals += 1
            if failure.reason not in DIFFERS_BY_NODE or self._refusals > len(self._endpoints.settings.addresses):
                raise self._error(failure) from None

        pause = max(random.uniform(self._pause / 2, self._pause), failure.retry_after_millis / 1000)
        self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX)
        # An attempt that is too short to succeed would only leave a command's outcome in doubt.
        if pause + min(ATTEMPT_SECONDS_MIN, self._endpoints.settings.timeout / 10) >= self._remaining():
            context = f"gave up after {now - self._started:.1f} s; last error from {connection.address}: "
            raise self._error(failure, context) from None
        if self._allowed == math.inf and now >= self._next_warning and not self._endpoints.is_closed:
            self._next_warning = now + WARNING_INTERVAL_SECONDS
            log.warning("The %s is reconnecting after an error from %s: %s", self._description, connection.address, error)
        return pause

    def _error(self, failure: common.Failure, context: str = "") -> CairnError:
        # A newer node may send a reason that has no name here.
        is_named = failure.reason and failure.reason in common.Reason.values()
        reason = common.Reason.Name(failure.reason).removeprefix("REASON_") if is_named else ""
        cause = context + (f"{reason}: " if reason else "") + failure.message
        error: CairnError
        if self.may_be_applied:
            error = UnknownOutcomeError(f"the {self._description} has an unknown outcome: {cause}")
        elif failure.reason == common.REASON_CONFLICT:
            error = ConflictError(f"the {self._description} failed: {cause}")
            error.highest = failure.highest
        else:
            error = CairnError(f"the {self._description} failed: {cause}")
        error.reason = reason
        error.rewind = failure.rewind.offset or None
        return error
