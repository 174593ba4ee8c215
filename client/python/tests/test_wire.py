"""Uses the API through an application's own stubs and generic gRPC tools, in a process that also has the package."""

import json
import shutil

import grpc
import pytest
from google.protobuf import descriptor_pool, json_format, message_factory
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status

from cairn.v1 import common_pb2
from cairn.v1.journal_pb2 import HighestRequest, PipelineRequest, WriteRequest
from cairn.v1.journal_pb2_grpc import JournalStub
from cairn.v1.streams_pb2 import ReadRequest
from cairn.v1.streams_pb2_grpc import StreamsStub
from cluster import PATIENCE, output_of

SERVICES = {
    *(f"cairn.v1.{service}" for service in ("Cluster", "Consumers", "Journal", "Snapshots", "Streams")),
    "grpc.health.v1.Health",
}


@pytest.fixture
def channel(cluster):
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        yield channel


def assert_fails(call, code, reason, retry):
    """Checks the details and the plain trailers of a call that was not applied, and returns its message."""
    with pytest.raises(grpc.RpcError) as raised:
        call()
    error = raised.value
    status, failure, info = rpc_status.from_call(error), common_pb2.Failure(), ErrorInfo()
    assert any(detail.Unpack(failure) for detail in status.details)
    assert any(detail.Unpack(info) for detail in status.details)
    assert (error.code(), info.reason, status.message) == (code, reason, failure.message)
    assert common_pb2.Reason.Name(failure.reason) == f"REASON_{reason}"
    assert failure.applied == common_pb2.APPLIED_NO
    assert common_pb2.Retry.Name(failure.retry) == f"RETRY_{retry.upper()}"
    trailers = dict(error.trailing_metadata())
    assert [trailers[f"cairn-{key}"] for key in ("reason", "applied", "retry")] == [reason, "no", retry]
    return failure.message


def test_own_stubs_read_what_the_package_wrote(cairn, channel, name):
    cairn.append(name, b"shared", after=0)
    pages = StreamsStub(channel).Read(ReadRequest(persistence_id=name))
    assert [stored.event.payload.data for page in pages for stored in page.events] == [b"shared"]


def test_error_of_a_unary_call(channel):
    assert_fails(lambda: JournalStub(channel).Write(WriteRequest()), grpc.StatusCode.INVALID_ARGUMENT, "INVALID", "no")


def test_error_of_a_stream_that_does_not_open(channel):
    stream = StreamsStub(channel).Read(ReadRequest())
    assert_fails(lambda: list(stream), grpc.StatusCode.INVALID_ARGUMENT, "INVALID", "no")


def test_error_of_a_stream_that_has_opened(channel):
    stream = JournalStub(channel).Pipeline(iter([PipelineRequest(requests=[PipelineRequest.Request()] * 2000)]))
    assert_fails(lambda: list(stream), grpc.StatusCode.INVALID_ARGUMENT, "TOO_LARGE", "no")


def test_long_message_that_is_percent_encoded(channel):
    # The node quotes the cluster id that it was asked for.
    request, metadata = HighestRequest(persistence_id="a"), [("cairn-cluster-id", "%" * 2000)]
    message = assert_fails(
        lambda: JournalStub(channel).Highest(request, metadata=metadata), grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE", "yes"
    )
    assert (len(message), message[-800:]) == (1024, "%" * 800)


def test_message_that_is_not_ascii(cairn, channel):
    cairn.append("größe", b"", after=0, writer_id="🪨" * 32)
    check = WriteRequest(persistence_id="größe", writer_id="other", after=0)
    assert "🪨" * 32 in assert_fails(lambda: JournalStub(channel).Write(check), grpc.StatusCode.ABORTED, "CONFLICT", "no")


def test_reflection_lists_and_calls_the_services_without_stubs(channel):
    database = ProtoReflectionDescriptorDatabase(channel)
    assert set(database.get_services()) >= SERVICES
    pool = descriptor_pool.DescriptorPool(database)
    assert all(pool.FindServiceByName(service).methods for service in SERVICES)
    method = pool.FindServiceByName("cairn.v1.Cluster").methods_by_name["Status"]
    request, response = (message_factory.GetMessageClass(message) for message in (method.input_type, method.output_type))
    call = channel.unary_unary("/cairn.v1.Cluster/Status", request.SerializeToString, response.FromString)
    assert len(json_format.MessageToDict(call(request(), timeout=PATIENCE))["nodes"]) == 3


@pytest.mark.skipif(not shutil.which("grpcurl"), reason="grpcurl is not on PATH")
def test_grpcurl_lists_and_calls_the_services_without_proto_files(cluster, cairn):
    address = cluster.endpoints[0]
    assert set(output_of("grpcurl", "-plaintext", address, "list").split()) >= SERVICES
    cairn.append("grpcurl", b"hi", after=0)
    page = output_of("grpcurl", "-plaintext", "-d", '{"persistence_id": "grpcurl"}', address, "cairn.v1.Streams/Read")
    assert json.loads(page)["events"][0]["event"]["payload"]["data"] == "aGk="
