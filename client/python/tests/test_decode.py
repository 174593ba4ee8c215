"""What the JVM plugins and the Rust actors write."""

import gzip

import grpc
import pytest

from cairn.v1 import common_pb2, journal_pb2, journal_pb2_grpc
from cairn_client import NewEvent, Payload

JSON = '{"item":"café"}'.encode()
# Jackson writes maps of indefinite length.
CBOR = b"\xbf\x64item\x65caf\xc3\xa9\xff"


@pytest.mark.parametrize("data", [JSON, CBOR, b"\xd9\xd9\xf7" + CBOR, gzip.compress(JSON), gzip.compress(CBOR)])
def test_json_and_cbor_are_decoded(cairn, name, data):
    cairn.append(name, NewEvent(data, metadata=Payload(data)), after=0)
    cairn.save_snapshot(name, 1, data)
    [event] = cairn.read(name)
    assert [it.decode() for it in (event, event.metadata, cairn.load_snapshot(name))] == [{"item": "café"}] * 3
    assert event.data == data


def test_cbor_scalar_is_recognized_only_by_its_serializer_id():
    assert Payload(b"fOpened", serializer_id=4201).decode() == "Opened"
    assert Payload(b"12").decode() == 12


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        *((data, "neither JSON nor CBOR") for data in [b"", b"fOpened", b"\x08\x01", CBOR[:-1], CBOR + b"\x01", b"1\0"]),
        (gzip.compress(JSON)[:-1], "cannot be decompressed"),
        (b"\x87\xd9\x6d\xf6" + bytes(8), "LZ4"),
    ],
)
def test_other_data_is_refused(data, expected):
    with pytest.raises(ValueError, match=expected):
        Payload(data).decode()


def test_deleted_state_is_marked(cluster, cairn, name):
    events = [
        common_pb2.Event(sequence_number=1, adapter_manifest="cairn.state", payload=common_pb2.Payload(data=JSON)),
        common_pb2.Event(sequence_number=2, adapter_manifest="cairn.state.deleted", payload=common_pb2.Payload()),
    ]
    request = journal_pb2.WriteRequest(
        persistence_id=name, writer_id="jvm", atomic_writes=[journal_pb2.AtomicWrite(events=events)]
    )
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        journal_pb2_grpc.JournalStub(channel).Write(request)
    state, deletion = cairn.read(name)
    assert (state.state_deleted, deletion.state_deleted) == (False, True)
    with pytest.raises(ValueError, match="state_deleted"):
        deletion.decode()
