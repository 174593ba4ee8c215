"""Cancellations, signals, timeouts, and processes in which gRPC cannot work."""

import asyncio
import gc
import signal
import sys
import threading

import pytest

from cairn_client import AsyncClient, CairnError, Client
from cluster import PATIENCE, eventually, output_of
from proxy import lose_request

STREAMS = {
    "Streams/Read": lambda cairn, name: cairn.read(name),
    "Streams/Subscribe": lambda cairn, name: cairn.subscribe(prefix=name, current=True),
}


def numbers(items):
    return [event.sequence_number for item in items for event in getattr(item, "events", [item])]


def held_until(released):
    def fault(responses):
        released.wait(PATIENCE)
        return responses()

    return fault


def python(cluster, program):
    return output_of(sys.executable, "-W", "ignore", "-c", program, CAIRN_ENDPOINTS=",".join(cluster.endpoints))


@pytest.mark.parametrize("method", STREAMS)
def test_stream_continues_after_a_wait_times_out(cairn, proxy, name, method):
    async def read():
        async with AsyncClient(proxy.address) as client:
            stream = STREAMS[method](client, name)
            for _ in range(2):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(stream), 0.05)
            released.set()
            return [item async for item in stream]

    cairn.append(name, *[b""] * 10, after=0)
    proxy.faults[method] = [held_until(released := threading.Event())]
    assert numbers(asyncio.run(read())) == list(range(1, 11))


def test_read_continues_in_a_second_loop_unless_it_is_closed(cluster, name):
    async def read():
        async with AsyncClient(cluster.endpoints) as client:
            await client.append(name, b"", b"", b"", after=0)
            continued, closed = client.read(name), client.read(name)
            for stream in (continued, closed):
                async for _ in stream:
                    break
            await closed.aclose()
            with pytest.raises(CairnError, match="closed"):
                await anext(closed)
            return [event async for event in continued]

    assert numbers(asyncio.run(read())) == [2, 3]


def test_abandoned_subscription_leaves_no_task(cluster, name):
    async def abandon():
        async with AsyncClient(cluster.endpoints) as client, asyncio.timeout(PATIENCE):
            pages = client.subscribe(prefix=name)
            while not (await anext(pages)).caught_up:
                pass
            waiting = asyncio.ensure_future(anext(pages))
            await asyncio.sleep(0.01)
            waiting.cancel()
            del pages, waiting
            while len(asyncio.all_tasks()) > 1:
                await asyncio.sleep(0.05)
                gc.collect()
            return await client.highest(name)

    assert asyncio.run(abandon()) == 0


@pytest.mark.parametrize("method", STREAMS)
def test_failed_stream_keeps_failing(proxy, name, method):
    proxy.faults[method] = [lose_request] * 1000
    with Client(proxy.address, timeout=0.3) as cairn:
        stream = STREAMS[method](cairn, name)
        for _ in range(2):
            with pytest.raises(CairnError, match="gave up"):
                next(stream, None)


def test_read_without_any_response_is_not_an_empty_journal(proxy, proxied, name):
    proxied.append(name, b"", after=0)
    proxy.faults["Streams/Read"] = [lambda responses: []]
    assert numbers(proxied.read(name)) == [1]


@pytest.mark.parametrize("method", STREAMS)
def test_interrupt_that_wakes_no_thread_stops_a_blocking_stream(proxy, name, method):
    def interrupt(responses):
        # The signal goes to the proxy's thread, so the main thread learns of it only by looking.
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        gave_up.append(not released.wait(PATIENCE))
        return []

    released, gave_up = threading.Event(), []
    proxy.faults[method] = [interrupt]
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with Client(proxy.address, timeout=10 * PATIENCE) as patient:
            stream = STREAMS[method](patient, name)
            with pytest.raises(KeyboardInterrupt):
                next(stream)
            with pytest.raises(CairnError, match="interrupted"):
                next(stream, None)
    finally:
        released.set()
        signal.signal(signal.SIGINT, previous)
    assert eventually(lambda: gave_up) == [False]


def test_interrupt_while_the_thread_starts_stops_a_consumer(cluster, cairn, name):
    cairn.groups.create(name, prefix=name)
    program = f"""
import threading
from cairn_client import Client

def interrupted(thread, start=threading.Thread.start):
    threading.Thread.start = start
    raise KeyboardInterrupt

threading.Thread.start = interrupted
try:
    with Client() as cairn:
        cairn.consume({name!r}).run(print)
except KeyboardInterrupt:
    print("stopped")
"""
    assert python(cluster, program) == "stopped\n"


def test_live_streams_that_never_start_end_with_the_timeout(proxy, name):
    """Otherwise they would wait for as long as an established stream may be silent, and get the responses."""
    released = threading.Event()
    proxy.faults["Streams/Subscribe"] = [held_until(released)]
    proxy.faults["Consumers/Consume"] = [held_until(released)]
    timer = threading.Timer(14, released.set)
    timer.start()
    with Client(proxy.address, timeout=0.5) as cairn:
        for stream in (cairn.subscribe(prefix=name), cairn.consume(name)):
            with pytest.raises(CairnError, match="gave up"):
                next(stream)
    timer.cancel()
    released.set()


def test_forked_child_is_told_the_remedy(cluster):
    program = """
import asyncio, os
from cairn_client import AsyncClient, Client

async def highest():
    async with AsyncClient() as cairn:
        return await cairn.highest("forked")

def in_child(call):
    if child := os.fork():
        return os.waitpid(child, 0)
    try:
        print(call(), flush=True)
    except RuntimeError as error:
        print("after the fork" in str(error), flush=True)
    os._exit(0)

in_child(lambda: asyncio.run(highest()))
with Client() as cairn:
    cairn.highest("forked")
    in_child(lambda: asyncio.run(highest()))
    in_child(lambda: cairn.highest("forked"))
"""
    assert python(cluster, program).split() == ["0", "True", "True"]


@pytest.mark.parametrize(
    ("patches", "expected"), [("", "patch_all(thread=False, queue=False)"), ("thread=False, queue=False", "highest 0")]
)
def test_gevent_is_refused_with_a_remedy_that_works(cluster, patches, expected):
    program = f"""
from gevent import monkey
monkey.patch_all({patches})
from cairn_client import Client

try:
    print("highest", Client().highest("gevent"))
except RuntimeError as error:
    print(error)
"""
    assert expected in python(cluster, program)
