"""Appends, reads, snapshots and subscriptions on a healthy cluster."""

import asyncio
import random
from datetime import UTC, datetime

import pytest

from cairn_client import AsyncClient, CairnError, ConflictError, NewEvent, Payload
from cluster import EXAMPLE_OUTPUT, run_example


def numbers(events):
    return [event.sequence_number for event in events]


def test_example_works_through_any_single_address(cluster):
    for address in cluster.endpoints:  # Two of them are followers.
        ended = run_example(CAIRN_ENDPOINTS=address)
        assert (ended.stdout, ended.stderr) == (EXAMPLE_OUTPUT, "")


def test_event_is_read_as_it_was_written(cairn, name):
    rich = NewEvent(b"\0\xff", manifest="paid", serializer_id=7, tags=["b", "a"], metadata=Payload(b"trace", "m", 2))
    assert cairn.append(name, b"", rich, after=0, writer_id="me") == cairn.highest(name) == 2
    plain, event = cairn.read(name)
    assert (plain.data, plain.metadata, plain.tags) == (b"", None, set())
    assert (event.data, event.manifest, event.serializer_id, event.tags) == (b"\0\xff", "paid", 7, {"a", "b"})
    assert (event.persistence_id, event.metadata, event.writer_id, event.write_first) == (name, rich.metadata, "me", 1)
    assert numbers(cairn.read(name, since=event.time, until=event.time)) == [1, 2]
    assert numbers(cairn.read(name, until=datetime(2000, 1, 1, tzinfo=UTC))) == []


def test_one_of_several_equal_appends_wins(cluster, name):
    async def compete():
        async with AsyncClient(cluster.endpoints) as cairn:
            outcomes = await asyncio.gather(*(cairn.append(name, b"same", after=0) for _ in range(5)), return_exceptions=True)
            return outcomes, [event.data async for event in cairn.read(name)]

    outcomes, stored = asyncio.run(compete())
    assert stored == [b"same"]
    assert [outcome.highest for outcome in outcomes if isinstance(outcome, ConflictError)] == [1] * 4


def test_named_writer_is_fenced_by_its_successor(cairn, name):
    cairn.append(name, b"", after=0, writer_id="old")
    cairn.append(name, b"", after=1, writer_id="new")
    with pytest.raises(CairnError, match="FENCED"):
        cairn.append(name, b"", after=2, writer_id="old")


def test_deleted_events_are_read_only_on_request(cairn, name):
    cairn.append(name, b"1", b"2", b"3", after=0)
    cairn.delete_events(name, to=1, permanent=True)
    cairn.delete_events(name, to=2)
    assert numbers(cairn.read(name)) == [3]
    assert [(event.data, event.deleted) for event in cairn.read(name, include_deleted=True)] == [(b"2", True), (b"3", False)]


def test_snapshots(cairn, name):
    large = random.randbytes((9 << 20) + 1)
    assert cairn.load_snapshot(name) is None
    cairn.save_snapshot(name, 1, b"")
    cairn.save_snapshot(name, 5, large, manifest="state", serializer_id=3, metadata=Payload(b"m"))
    newest = cairn.load_snapshot(name)
    assert (newest.sequence_number, newest.manifest, newest.serializer_id, newest.metadata) == (5, "state", 3, Payload(b"m"))
    assert newest.data == large
    assert cairn.load_snapshot(name, to=4).data == b""
    cairn.delete_snapshots(name, to=4)
    assert (cairn.load_snapshot(name, to=4), cairn.load_snapshot(name)) == (None, newest)


def test_subscription_waits_for_events_and_resumes_from_an_offset(cairn, name):
    cairn.append(name, NewEvent(b"", tags=[name]), b"untagged", after=0)
    pages = cairn.subscribe(tag=name)
    page = next(page for page in pages if page.events)
    assert numbers(page) == [1]
    cairn.append(name, NewEvent(b"", tags=[name]), after=2)
    [live] = next(page for page in pages if page.events)
    assert live.sequence_number == 3
    for offset in (page.offset, cairn.offset_at(live.time)):
        assert [*later for later in cairn.subscribe(tag=name, offset=offset, current=True)] == [live]
    with pytest.raises(CairnError, match="INVALID"):
        next(cairn.subscribe(tag="another", offset=page.offset))


def test_slice_ranges_split_the_events(cairn, name):
    ids = [f"{name}|{number * 'x'}" for number in range(12)]
    for persistence_id in ids:
        cairn.append(persistence_id, b"", after=0)
    halves = [cairn.subscribe(prefix=name, slices=slices, current=True) for slices in (range(512), range(512, 1024))]
    assert sorted(event.persistence_id for half in halves for page in half for event in page) == ids


@pytest.mark.parametrize(
    ("call", "kind", "expected"),
    [
        (lambda cairn: cairn.append(" ", b"", after=0), CairnError, "INVALID"),
        (lambda cairn: cairn.append("a", bytes(5 << 20), after=0), CairnError, "TOO_LARGE"),
        (lambda cairn: cairn.append("a", bytes(9 << 20), after=0), CairnError, "TOO_LARGE"),
        (lambda cairn: cairn.append("a", after=0), ValueError, "at least one event"),
        (lambda cairn: cairn.append("a", "text", after=0), TypeError, "not str"),
        (lambda cairn: cairn.append("a", NewEvent(b"", tags="tag"), after=0), TypeError, "collection"),
        (lambda cairn: cairn.save_snapshot("a", 1, "text"), TypeError, "not str"),
        (lambda cairn: cairn.save_snapshot(" ", 1, bytes(30 << 20)), CairnError, "INVALID"),
        (lambda cairn: cairn.read("a", limit=1, last=1), ValueError, "not both"),
        (lambda cairn: cairn.read("a", since=datetime.fromisoformat("2020-01-01")), ValueError, "time zone"),
        (lambda cairn: cairn.subscribe(slices=range(0)), ValueError, "non-empty"),
        (lambda cairn: cairn.append("a", b"", after=0, writer_id=""), ValueError, "writer_id is empty"),
        (lambda cairn: cairn.consume("a", window=0), ValueError, "window is 0"),
        (lambda cairn: cairn.consume("a", batch_events_max=0), ValueError, "batch_events_max is 0"),
        (lambda cairn: cairn.groups.create("a", ack_timeout=0), ValueError, "ack_timeout is 0"),
        (lambda cairn: cairn.groups.create("a", ack_timeout=0.001), CairnError, "INVALID"),
        (lambda cairn: cairn.groups.create("a", attempts_max=0), ValueError, "attempts_max is 0"),
        (lambda cairn: cairn.groups.create("a", parked_max=0), ValueError, "parked_max is 0"),
        (lambda cairn: cairn.groups.retry("a", ""), ValueError, "persistence_id is empty"),
        (lambda cairn: cairn.groups.create("a", start="end"), ValueError, "'now'"),
    ],
)
def test_bad_input_is_named_and_leaves_no_doubt(cairn, call, kind, expected):
    with pytest.raises(kind, match=expected) as raised:
        call(cairn)
    assert type(raised.value) is kind
