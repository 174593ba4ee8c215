"""A member process for test_failover: member.py blocking|asyncio GROUP LOG. It leaves on SIGTERM.

It handles one batch for each line of its standard input, and all once that is closed, so the test decides how far it gets.
"""

import asyncio
import json
import os
import signal
import sys

from cairn_client import AsyncClient, Client

style, group, log = sys.argv[1:]
descriptor = os.open(log, os.O_WRONLY | os.O_APPEND)
options = {"member": str(os.getpid()), "batch_events_max": 20}


def handle(batch):
    sys.stdin.readline()
    events = [(event.persistence_id, event.sequence_number) for event in batch]
    # One appending write keeps the batches of all members whole, and in the order in which they were handled.
    os.write(descriptor, json.dumps({"member": os.getpid(), "epoch": batch.epoch, "events": events}).encode() + b"\n")


async def consume():
    async with AsyncClient() as cairn:
        consumer = cairn.consume(group, **options)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, consumer.stop)
        await consumer.run(handle)


if style == "asyncio":
    asyncio.run(consume())
else:
    with Client() as cairn:
        consumer = cairn.consume(group, **options)
        signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
        consumer.run(handle)
