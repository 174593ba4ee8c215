"""Lost responses, broken streams and dead nodes."""

import asyncio
import signal

import pytest

from cairn.v1.common_pb2 import Event, StoredEvent
from cairn.v1.streams_pb2 import SubscribedEvent, SubscribeResponse
from cairn_client import AsyncClient, CairnError, Client, UnknownOutcomeError
from cairn_client._subscribe import WholeWrites
from cluster import Cluster
from proxy import BrokenError, break_after, lose_request, lose_response

LARGE = bytes(600 << 10)


def test_rejection_after_a_lost_response_leaves_the_outcome_unknown(proxy, proxied, name):
    proxy.faults["Journal/Write"] = [lose_request]
    with pytest.raises(UnknownOutcomeError, match="INVALID"):
        proxied.append(" ", b"", after=0)
    # The lost request would be stored if the journal reached 5 before it arrived.
    proxy.faults["Journal/Write"] = [lose_request]
    with pytest.raises(UnknownOutcomeError, match="CONFLICT"):
        proxied.append(name, b"", after=5)


def test_unknown_outcome_is_resolved_with_its_writer_id(cairn, proxy, name):
    proxy.faults["Journal/Write"] = [lose_response] * 1000
    with Client(proxy.address, timeout=2) as impatient, pytest.raises(UnknownOutcomeError) as raised:
        impatient.append(name, b"once", after=0)
    assert cairn.append(name, b"once", after=0, writer_id=raised.value.writer_id) == cairn.highest(name) == 1


def test_unreachable_cluster_leaves_no_doubt(reserve_address):
    with Client(reserve_address(), timeout=0.3) as cairn:
        for call in [lambda: cairn.append("a", b"", after=0), lambda: next(cairn.subscribe()), lambda: next(cairn.consume("a"))]:
            with pytest.raises(CairnError, match="gave up") as raised:
                call()
            assert type(raised.value) is CairnError


def test_dead_endpoints_are_passed_over(cluster, reserve_address, name):
    with Client([*(reserve_address() for _ in range(5)), cluster.endpoints[0]]) as cairn:
        assert cairn.append(name, b"", after=0) == 1


def test_client_stays_with_its_cluster_and_leaves_a_silent_node(cluster, proxy, tmp_path, name):
    with Cluster(tmp_path, nodes=1) as other, Client(proxy.address, timeout=3) as cairn:
        assert cairn.highest(name) == 0
        proxy.point_at(other.endpoints[0])
        proxy.drop_connections()
        with pytest.raises(CairnError, match="UNAVAILABLE.*cluster"):
            cairn.append(name, b"", after=0)

        # Only a new connection to the balancer leads away from the node, which now does not even respond.
        other.nodes[1].send_signal(signal.SIGSTOP)
        with pytest.raises(CairnError, match="gave up"):
            list(cairn.read(name))
        proxy.point_at(cluster.endpoints[1])
        assert cairn.append(name, b"", after=0) == 1


@pytest.fixture(scope="module")
def long_journal(cluster):
    """Eight events in two atomic writes, which need several messages."""
    with Client(cluster.endpoints) as cairn:
        for after in (0, 4):
            cairn.append("long", *[LARGE] * 4, after=after)
    return "long"


@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        ({}, [1, 2, 3, 4, 5, 6, 7, 8]),
        ({"start": 2, "end": 7}, [2, 3, 4, 5, 6, 7]),
        ({"limit": 6}, [1, 2, 3, 4, 5, 6]),
        ({"last": 6}, [3, 4, 5, 6, 7, 8]),
        ({"backward": True}, [8, 7, 6, 5, 4, 3, 2, 1]),
        ({"backward": True, "last": 6, "end": 7}, [7, 6, 5, 4, 3, 2]),
    ],
)
def test_read_resumes(proxy, proxied, long_journal, bounds, expected):
    proxy.faults["Streams/Read"] = faults = [break_after(1), lose_request]
    assert [event.sequence_number for event in proxied.read(long_journal, **bounds)] == expected
    assert not faults


@pytest.mark.parametrize("deletes", [False, True])
def test_resumed_read_keeps_to_its_first_state(cairn, proxy, proxied, name, deletes):
    def change(responses):
        cairn.append(name, b"later", after=6)
        cairn.delete_events(name, to=6 if deletes else 1)
        raise BrokenError

    cairn.append(name, *[LARGE] * 6, after=0)
    proxy.faults["Streams/Read"] = faults = [break_after(1), change]
    if deletes:
        with pytest.raises(CairnError, match="GONE"):
            list(proxied.read(name))
    else:
        assert [event.sequence_number for event in proxied.read(name)] == [1, 2, 3, 4, 5, 6]
    assert not faults


def test_subscription_resumes_with_whole_writes(proxy, proxied, long_journal):
    proxy.faults["Streams/Subscribe"] = faults = [break_after(1), lose_request]
    pages = [[event.sequence_number for event in page] for page in proxied.subscribe(prefix=long_journal, current=True)]
    assert [*page for page in pages] == [1, 2, 3, 4, 5, 6, 7, 8]
    assert all(len(page) % 4 == 0 for page in pages)
    assert not faults


def test_unfinished_write_is_held_back_and_dropped_if_it_was_deleted():
    def add(*events, continues):
        goes_on_at = events[-1][0] + 1 if continues else None
        response = SubscribeResponse(offset=b"end", write_continues=continues, write_goes_on_at=goes_on_at)
        for number, first in events:
            stored = StoredEvent(event=Event(sequence_number=number), write_first=first, position=number)
            response.events.append(SubscribedEvent(persistence_id="a", event=stored, offset=b"%d" % number))
        page = writes.add(response)
        return page and ([event.sequence_number for event in page], page.offset)

    writes = WholeWrites()
    assert add((1, 1), (2, 2), continues=True) == ([1], b"1")
    assert add((3, 2), continues=True) is None
    assert add((4, 2), (5, 5), continues=True) == ([2, 3, 4], b"4")
    assert add((9, 9), continues=False) == ([9], b"end")
    assert add((10, 10), continues=True) is None
    assert add((12, 10), continues=False) == ([12], b"end")


def test_snapshot_transfers_start_again(proxy, proxied, name):
    proxy.faults["Streams/SaveSnapshot"] = [lose_request, lose_response]
    proxy.faults["Snapshots/Load"] = [break_after(2)]
    proxied.save_snapshot(name, 1, LARGE * 3)
    assert proxied.load_snapshot(name).data == LARGE * 3
    assert not any(proxy.faults.values())


def test_closing_the_client_fails_a_waiting_stream(cluster, name):
    async def close_while_waiting():
        async with AsyncClient(cluster.endpoints) as cairn:
            pages = cairn.subscribe(prefix=name)
            while not (await anext(pages)).caught_up:
                pass
            waiting = asyncio.ensure_future(anext(pages))
            await asyncio.sleep(0)
        await waiting

    with pytest.raises(CairnError, match="the client is closed"):
        asyncio.run(close_while_waiting())
