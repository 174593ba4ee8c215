"""Appends, handles a conflict, reads backward and subscribes. It uses the cluster of `cairn dev`, or the CAIRN_* variables."""

import uuid

from cairn_client import Client, ConflictError

cart = f"cart|{uuid.uuid4()}"

with Client() as cairn:
    print("appended up to", cairn.append(cart, b"apple", b"pear", after=0))
    try:
        cairn.append(cart, b"plum", after=1)
    except ConflictError as conflict:  # An application would read the new events and decide again.
        print("conflict: the journal is at", conflict.highest)
        cairn.append(cart, b"plum", after=conflict.highest)

    for event in cairn.read(cart, backward=True, limit=2):
        print("read", event.sequence_number, event.data.decode())

    for page in cairn.subscribe(prefix=cart, current=True):  # Without `current`, it waits for new events.
        for event in page:
            print("received", event.sequence_number, event.data.decode())
