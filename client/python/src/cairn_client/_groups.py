"""Creates, inspects and changes consumer groups."""

import math
import secrets
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from ._endpoints import Endpoints
from ._errors import UnknownOutcomeError
from ._operation import Operation
from ._proto import consumers_pb2 as api
from ._settings import check_positive, check_text
from ._times import to_micros

type Start = Literal["beginning", "now"] | datetime


@dataclass(frozen=True, slots=True)
class BlockedJournal:
    """An id that waits at the atomic write that starts with `sequence_number`."""

    persistence_id: str
    sequence_number: int
    error: str


@dataclass(frozen=True, slots=True)
class GroupMember:
    name: str
    slices: int
    unanswered_batches: int
    acknowledged_events: int


@dataclass(frozen=True, slots=True)
class Group:
    """A group's settings and progress. Durations are in seconds."""

    name: str
    tag: str
    prefix: str
    ack_timeout: float
    attempts_max: int
    parked_max: int
    state: str
    """`NO_MEMBERS`, `RUNNING`, `BACKING_OFF`, `STOPPED` or `PAUSED`."""
    pause_reason: str
    """`OPERATOR` or `RESTORE`. Empty unless the group is paused."""
    coordinator: int
    epoch: int
    members: list[GroupMember]
    lag_events: int
    lag_is_partial: bool
    lag_seconds: float
    deleted_events: int
    parked: list[BlockedJournal]
    failing: list[BlockedJournal]
    last_error: str


class AsyncGroups:
    """The management calls of consumer groups. With access control, all changes need the role `admin`."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints

    async def create(
        self,
        group: str,
        *,
        prefix: str = "",
        tag: str = "",
        start: Start = "beginning",
        ack_timeout: float | None = None,
        attempts_max: int | None = None,
        parked_max: int | None = None,
    ) -> bool:
        """Creates a group. Returns False if it exists, and raises `ConflictError` if it has other settings."""
        check_positive(ack_timeout=ack_timeout, attempts_max=attempts_max, parked_max=parked_max)
        settings = api.GroupSettings(
            tag=tag,
            persistence_id_prefix=prefix,
            ack_timeout_millis=None if ack_timeout is None else math.ceil(ack_timeout * 1000),
            attempts_max=attempts_max,
            parked_max=parked_max,
        )
        request = api.CreateGroupRequest(group=group, change_id=_change_id(), settings=settings, start=_encode_start(start))
        return (await self._change("creation of", group).unary("Consumers/Create", request, api.CreateGroupResponse)).created

    async def get(self, group: str) -> Group:
        """Describes one group."""
        if not group:
            raise ValueError("the group's name is empty: pass one, or call list()")
        [described] = await self._describe(group)
        return described

    async def _describe(self, group: str) -> list[Group]:
        operation = Operation(self._endpoints, f"description of group {group!r}" if group else "list of groups", "read")
        response = await operation.unary("Consumers/List", api.ListGroupsRequest(group=group), api.ListGroupsResponse)
        return [_decode_group(described) for described in response.groups]

    async def list(self) -> list[Group]:
        """Describes the groups that the caller may see, in the order of their names."""
        return await self._describe("")

    async def seek(self, group: str, to: Start) -> None:
        """Moves a group forward or back, and releases its parked ids. Its members join again by themselves."""
        request = api.SeekGroupRequest(group=group, change_id=_change_id(), to=_encode_start(to))
        await self._change("seek of", group).unary("Consumers/Seek", request, api.GroupChanged)

    async def retry(self, group: str, persistence_id: str | None = None) -> int:
        """Delivers the waiting events of one parked id again, or of all. Returns the number of ids that it released."""
        check_text(persistence_id=persistence_id)
        request = api.RetryParkedRequest(group=group, persistence_id=persistence_id)
        return (await self._change("retry in", group).unary("Consumers/Retry", request, api.RetryParkedResponse)).released

    async def skip(self, group: str, persistence_id: str, sequence_number: int) -> None:
        """Drops the event at which an id is parked or failing, and delivers its later ones."""
        request = api.SkipEventRequest(group=group, persistence_id=persistence_id, sequence_number=sequence_number)
        await self._change("skip in", group).unary("Consumers/Skip", request, api.GroupChanged)

    async def redeliver(self, group: str, persistence_id: str, start: int) -> None:
        """Delivers one id's events again, from the atomic write that has the event `start`. Members join again by themselves."""
        # `from` is a keyword.
        request = api.RedeliverRequest(group=group, change_id=_change_id(), persistence_id=persistence_id, **{"from": start})
        await self._change("redelivery in", group).unary("Consumers/Redeliver", request, api.GroupChanged)

    async def pause(self, group: str) -> None:
        """Stops the delivery of further batches. The members stay connected, and can answer those that they have."""
        request = api.SetPausedRequest(group=group, change_id=_change_id(), paused=True)
        await self._change("pause of", group).unary("Consumers/SetPaused", request, api.GroupChanged)

    async def resume(self, group: str) -> None:
        """Ends a pause, whether an operator or a restore began it."""
        request = api.SetPausedRequest(group=group, change_id=_change_id(), paused=False)
        await self._change("resumption of", group).unary("Consumers/SetPaused", request, api.GroupChanged)

    async def delete(self, group: str) -> None:
        """Deletes a group with its progress. Its members fail with NOT_FOUND. No event is deleted."""
        try:
            await self._change("deletion of", group).unary(
                "Consumers/Delete", api.DeleteGroupRequest(group=group, change_id=_change_id()), api.GroupChanged
            )
        except UnknownOutcomeError as error:
            # The group is gone, presumably by the attempt whose response was lost.
            if error.reason != "NOT_FOUND":
                raise

    def _change(self, action: str, group: str) -> Operation:
        return Operation(self._endpoints, f"{action} group {group!r}", "command")


def _encode_start(start: Start) -> api.GroupStart:
    match start:
        case "beginning":
            return api.GroupStart(beginning=True)
        case "now":
            return api.GroupStart(now=True)
        case datetime():
            return api.GroupStart(time_micros=to_micros(start))
    raise ValueError(f"{start!r} is not a point in a group's history: use 'beginning', 'now' or a datetime")


def _decode_pause_reason(reason: api.PauseReason) -> str:
    if reason not in api.PauseReason.values():  # From a newer node.
        return "UNSPECIFIED"
    return api.PauseReason.Name(reason).removeprefix("PAUSE_REASON_") if reason else ""


def _decode_group(group: api.ConsumerGroup) -> Group:
    state = group.state if group.state in api.GroupState.values() else api.GROUP_STATE_UNSPECIFIED
    return Group(
        name=group.name,
        tag=group.settings.tag,
        prefix=group.settings.persistence_id_prefix,
        ack_timeout=group.settings.ack_timeout_millis / 1000,
        attempts_max=group.settings.attempts_max,
        parked_max=group.settings.parked_max,
        state=api.GroupState.Name(state).removeprefix("GROUP_STATE_"),
        pause_reason=_decode_pause_reason(group.pause_reason),
        coordinator=group.coordinator,
        epoch=group.epoch,
        members=[GroupMember(it.name, it.slices, it.unanswered_batches, it.acknowledged_events) for it in group.members],
        lag_events=group.lag_events,
        lag_is_partial=group.lag_is_partial,
        lag_seconds=group.lag_millis / 1000,
        deleted_events=group.deleted_events,
        parked=[BlockedJournal(it.persistence_id, it.sequence_number, it.error) for it in group.parked],
        failing=[BlockedJournal(it.persistence_id, it.sequence_number, it.error) for it in group.failing],
        last_error=group.last_error,
    )


def _change_id() -> int:
    """Lets a group ignore an attempt that arrives after its retry."""
    return secrets.randbits(64)
