"""Members and management calls of consumer groups, on a healthy cluster."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from cairn_client import AsyncClient, CairnError, Client, ConflictError, EventKey
from cairn_client._operation import LIVE_SILENCE_SECONDS
from cluster import Cluster, eventually
from proxy import lose_response


@pytest.fixture
def group(cairn, name):
    """A group of the ids that start with its name."""
    cairn.groups.create(name, prefix=name, attempts_max=2)
    return name


@contextmanager
def running(consumer, handler):
    with ThreadPoolExecutor(1) as threads:
        ended = threads.submit(consumer.run, handler)
        try:
            yield
        finally:
            consumer.stop()
            ended.result()


def data_of(batch):
    return [event.data for event in batch]


def take(cairn, group, count):
    """Acknowledges batches until it has this many events."""
    events = []
    with cairn.consume(group) as consumer:
        while len(events) < count:
            with next(consumer) as batch:
                events += batch
    return events


def test_create_list_and_delete(cairn, proxy, proxied, name):
    assert cairn.groups.create(name, tag="paid", ack_timeout=1.5, parked_max=7)
    assert not cairn.groups.create(name, tag="paid", ack_timeout=1.5, parked_max=7)
    with pytest.raises(ConflictError):
        cairn.groups.create(name, tag="other")
    [group] = (group for group in cairn.groups.list() if group.name == name)
    assert (group.tag, group.ack_timeout, group.attempts_max, group.parked_max, group.state) == ("paid", 1.5, 5, 7, "NO_MEMBERS")
    proxy.faults["Consumers/Delete"] = [lose_response]
    proxied.groups.delete(name)
    for call in [lambda: cairn.groups.get(name), lambda: next(cairn.consume(name))]:
        with pytest.raises(CairnError, match="NOT_FOUND"):
            call()


def test_member_follows_a_seek_and_ends_with_its_group(cairn, name):
    cairn.append(name, b"old", after=0)
    cairn.groups.create(name, prefix=name, start="now")
    cairn.append(name, b"new", after=1)
    with cairn.consume(name) as consumer:
        with next(consumer) as batch:
            assert data_of(batch) == [b"new"]
        cairn.groups.seek(name, "beginning")
        with next(consumer) as batch:
            assert data_of(batch) == [b"old", b"new"]
        cairn.groups.seek(name, batch.events[1].time)
        assert data_of(next(consumer)) == [b"new"]
        cairn.groups.delete(name)
        with pytest.raises(CairnError, match="NOT_FOUND"):
            next(consumer)


def test_member_warns_once_for_each_pause_even_if_it_joins_again(cairn, group, caplog):
    def warnings():
        return [record.levelname for record in caplog.records if f"cairn consumer resume {group}" in record.getMessage()]

    handled = []
    cairn.groups.pause(group)
    cairn.append(group, b"waits", after=0)
    with running(cairn.consume(group), handled.extend):
        eventually(warnings)
        cairn.groups.seek(group, "beginning")
        paused = eventually(lambda: (described := cairn.groups.get(group)).members and described.lag_events and described)
        assert (paused.state, paused.pause_reason, handled) == ("PAUSED", "OPERATOR", [])
        cairn.groups.resume(group)
        eventually(lambda: handled)
        resumed = cairn.groups.get(group)
        assert (resumed.state, resumed.pause_reason, warnings()) == ("RUNNING", "", ["WARNING"])
        cairn.groups.pause(group)
        eventually(lambda: len(warnings()) == 2)


def test_redelivered_events_have_the_same_keys(cluster, cairn, group):
    async def redeliver():
        async with AsyncClient(cluster.endpoints) as client:
            # A pause stores the latest answers. Otherwise their events could come again too.
            await client.groups.pause(group)
            await client.groups.redeliver(group, group, 3)
            await client.groups.resume(group)

    cairn.append(group, b"first", after=0)
    cairn.append(group, b"second", b"third", after=1)
    events = take(cairn, group, 3)
    assert EventKey(0, 0) < events[0].key < events[1].key < events[2].key < EventKey(1, 0)
    asyncio.run(redeliver())
    assert take(cairn, group, 2) == events[1:]
    cairn.groups.redeliver(group, group, 1)
    assert take(cairn, group, 3) == events
    with pytest.raises(CairnError, match="NOT_FOUND"):
        cairn.groups.redeliver(group, group, 4)


def test_restore_pauses_a_group_and_gives_new_events_higher_keys(tmp_path):
    archive = tmp_path / "archive"
    with Cluster(tmp_path / "original", nodes=1) as original, Client(original.endpoints) as cairn:
        cairn.groups.create("totals")
        cairn.append("id", b"kept", after=0)
        original.run("backup", "create", "--to", archive)
        cairn.append("id", b"lost", b"lost", after=1)
        kept, _, lost = take(cairn, "totals", 3)
    with Cluster(tmp_path / "restored", nodes=1, archive=archive) as restored, Client(restored.endpoints) as cairn:
        cairn.append("id", b"new", after=1)
        paused = cairn.groups.get("totals")
        assert (paused.state, paused.pause_reason) == ("PAUSED", "RESTORE")
        cairn.groups.resume("totals")
        again, new = take(cairn, "totals", 2)
    assert again.key == kept.key
    assert new.sequence_number < lost.sequence_number
    assert new.key > lost.key


def test_last_answer_counts_after_leaving(cairn, group):
    for number in range(10):
        cairn.append(group, b"%d" % number, after=number)
        with cairn.consume(group) as consumer, next(consumer) as batch:
            assert data_of(batch) == [b"%d" % number]
    described = cairn.groups.get(group)
    assert (described.lag_events, described.members) == (0, [])


@pytest.mark.parametrize("error", [ValueError("\udcff"), KeyboardInterrupt()], ids=["failure", "interrupt"])
def test_exception_leaves_the_batch_to_be_repeated(cairn, group, error):
    cairn.append(group, b"again", after=0)
    with pytest.raises(type(error)), cairn.consume(group) as consumer, next(consumer):
        raise error
    with cairn.consume(group) as consumer:
        assert data_of(next(consumer)) == [b"again"]


def test_member_that_overran_the_ack_timeout_joins_when_it_is_ready(cairn, name):
    cairn.groups.create(name, prefix=name, ack_timeout=0.5)
    cairn.append(name, b"slow", after=0)
    with cairn.consume(name) as consumer:
        late = next(consumer)
        eventually(lambda: not cairn.groups.get(name).members)
        repeat = next(consumer)
        late.ack()
    assert (data_of(repeat), repeat.epoch > late.epoch) == ([b"slow"], True)
    assert cairn.groups.get(name).lag_events == 1


def test_blocking_handler_leaves_the_event_loop_free(cluster, cairn, group):
    cairn.append(group, b"slow", after=0)
    has_started, may_end = threading.Event(), threading.Event()

    def handle(batch):
        has_started.set()
        may_end.wait()

    async def consume():
        async with AsyncClient(cluster.endpoints) as client:
            consumer = client.consume(group, member="busy")
            member = asyncio.create_task(consumer.run(handle))
            await asyncio.to_thread(has_started.wait)
            try:
                return (await client.groups.get(group)).members
            finally:
                consumer.stop()
                may_end.set()
                await member

    assert [(member.name, member.unanswered_batches) for member in asyncio.run(consume())] == [("busy", 1)]
    assert cairn.groups.get(group).lag_events == 0


def test_members_stay_while_they_block_for_longer_than_a_node_may_be_silent(cluster, cairn, name):
    groups = [f"{name}-blocking", f"{name}-asyncio"]
    for group in groups:
        cairn.groups.create(group, prefix=name, ack_timeout=600)
    cairn.append(name, b"first", after=0)
    cairn.append(name, b"second", after=1)

    async def consume(blocking):
        async with AsyncClient(cluster.endpoints) as client, client.consume(groups[1], batch_events_max=1) as asynchronous:
            with next(blocking) as first, await anext(asynchronous) as other_first:
                time.sleep(LIVE_SILENCE_SECONDS + 1)  # noqa: ASYNC251
            return [(first, next(blocking)), (other_first, await anext(asynchronous))]

    with cairn.consume(groups[0], batch_events_max=1) as blocking:
        for first, second in asyncio.run(consume(blocking)):
            assert (data_of(second), second.epoch) == ([b"second"], first.epoch)


def test_cancelled_member_keeps_its_answers(cluster, cairn, group):
    cairn.append(group, b"done", after=0)
    cairn.append(group, b"cancelled", after=1)

    async def handle(batch):
        if data_of(batch) == [b"cancelled"]:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def consume():
        async with AsyncClient(cluster.endpoints) as client:
            await client.consume(group, batch_events_max=1).run(handle)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(consume())
    with cairn.consume(group) as consumer:
        assert data_of(next(consumer)) == [b"cancelled"]


def test_handler_that_would_not_run_acknowledges_nothing(cairn, group):
    async def asynchronous(batch):
        raise AssertionError

    def generator(batch):
        yield

    cairn.append(group, b"kept", after=0)
    for handler in (asynchronous, generator, None):
        with pytest.raises(TypeError, match="handler"):
            cairn.consume(group).run(handler)
    with cairn.consume(group) as consumer:
        assert data_of(next(consumer)) == [b"kept"]


@pytest.mark.parametrize(("remedy", "expected"), [("retry", [1, 2, 3]), ("skip", [1, 3])])
def test_poison_event_parks_only_its_id(cairn, group, remedy, expected):
    poisoned, healthy, handled, is_fixed = f"{group}|poisoned", f"{group}|healthy", [], threading.Event()

    def handle(batch):
        if b"poison" in data_of(batch) and not is_fixed.is_set():
            raise ValueError("cannot parse")
        handled.extend(batch)

    def handled_of(persistence_id):
        return [event.sequence_number for event in handled if event.persistence_id == persistence_id]

    def append_to_healthy():
        return cairn.append(healthy, b"", after=cairn.highest(healthy))

    for after, data in enumerate([b"before", b"poison", b"behind"]):
        cairn.append(poisoned, data, after=after)
    with running(cairn.consume(group), handle):
        # Only the success of other batches tells a poison event from an outage.
        [parked] = eventually(lambda: append_to_healthy() and cairn.groups.get(group).parked)
        assert (parked.persistence_id, parked.sequence_number, parked.error) == (poisoned, 2, "ValueError: cannot parse")
        all_healthy = list(range(1, append_to_healthy() + 1))
        eventually(lambda: handled_of(healthy) == all_healthy)
        assert handled_of(poisoned) == [1]

        if remedy == "retry":
            is_fixed.set()
            assert cairn.groups.retry(group, poisoned) == 1
        else:
            cairn.groups.skip(group, poisoned, parked.sequence_number)
        eventually(lambda: 3 in handled_of(poisoned))
    described = cairn.groups.get(group)
    assert (handled_of(poisoned), described.parked, described.lag_events) == (expected, [], 0)
