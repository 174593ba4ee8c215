"""Uses Cairn from Python and from generic gRPC tools. `./check` runs this against three nodes with one shard."""

import json
import os
import shutil
import subprocess
import sys
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import cast
from unittest import mock

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status

import example
from cairn.v1 import common_pb2
from cairn.v1.journal_pb2 import HighestRequest, PipelineRequest, WriteRequest, WriteResponse
from cairn.v1.journal_pb2_grpc import JournalStub
from cairn.v1.streams_pb2 import ReadRequest
from cairn.v1.streams_pb2_grpc import StreamsStub

ADDRESSES = os.environ["CAIRN_ENDPOINTS"].split(",")
SERVICES = {"cairn.v1.Cluster", "cairn.v1.Journal", "cairn.v1.Snapshots", "cairn.v1.Streams", "grpc.health.v1.Health"}
TIMEOUT = 60

EXAMPLE_OUTPUT = """\
appended 1 apple
appended 2 pear
conflict: the journal is at 2
appended 3 plum
read 3 plum
read 2 pear
received 1 apple
received 2 pear
received 3 plum
"""


def output_of(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT).stdout


class Connected(unittest.TestCase):
    def setUp(self) -> None:
        self.channel = grpc.insecure_channel(ADDRESSES[0])
        self.addCleanup(self.channel.close)
        self.journal = JournalStub(self.channel)


class Example(Connected):
    def test_works_through_any_single_address(self) -> None:
        for address in ADDRESSES:  # Two of them are followers.
            with self.subTest(address):
                self.assertEqual(output_of(sys.executable, str(Path(__file__).with_name("example.py")), address), EXAMPLE_OUTPUT)

    def lose_first_response(self, then: Callable[[WriteRequest], WriteResponse]) -> mock.Mock:
        """A journal whose first write is stored, but fails with a status that has no details, as from a proxy."""

        def write(request: WriteRequest, timeout: float) -> WriteResponse:
            if lossy.Write.call_count > 1:
                return then(request)
            example.retrying(lambda: self.journal.Write(request, timeout=timeout))
            missing = self.channel.unary_unary("/Missing/Write", WriteRequest.SerializeToString, WriteResponse.FromString)
            return missing(request, timeout=timeout)

        lossy = mock.Mock(Write=mock.Mock(side_effect=write))
        return lossy

    def test_retry_after_a_lost_response_stores_the_event_once(self) -> None:
        lossy = self.lose_first_response(then=self.journal.Write)
        self.assertTrue(example.append(lossy, "retried", 0, b"once"))
        self.assertGreater(lossy.Write.call_count, 1)
        self.assertEqual(example.retrying(lambda: self.journal.Highest(HighestRequest(persistence_id="retried"))).highest, 1)

    def test_rejection_after_a_lost_response_leaves_the_outcome_unknown(self) -> None:
        lossy = self.lose_first_response(then=lambda _: self.journal.Write(WriteRequest()))
        self.assertRaises(example.OutcomeUnknownError, example.append, lossy, "unknown", 0, b"once")

    def test_rejection_of_the_first_attempt_is_certain(self) -> None:
        self.assertRaises(grpc.RpcError, example.append, self.journal, " ", 0, b"never")


class Errors(Connected):
    def assert_fails(self, call: Callable[[], object], code: grpc.StatusCode, reason: str, retry: str) -> str:
        """Checks the details and the plain trailers of a call that was not applied, and returns its message."""
        with self.assertRaises(grpc.RpcError) as raised:
            call()
        error = cast(grpc.Call, raised.exception)
        status, failure, info = rpc_status.from_call(error), common_pb2.Failure(), ErrorInfo()
        assert status is not None, error
        self.assertTrue(any(detail.Unpack(failure) for detail in status.details))
        self.assertTrue(any(detail.Unpack(info) for detail in status.details))
        self.assertEqual((error.code(), info.reason, status.message), (code, reason, failure.message))
        names = (
            common_pb2.Reason.Name(failure.reason),
            common_pb2.Applied.Name(failure.applied),
            common_pb2.Retry.Name(failure.retry),
        )
        self.assertEqual(names, (f"REASON_{reason}", "APPLIED_NO", f"RETRY_{retry.upper()}"))
        trailers = dict(error.trailing_metadata())
        self.assertEqual([trailers[f"cairn-{key}"] for key in ("reason", "applied", "retry")], [reason, "no", retry])
        return failure.message

    def test_unary_call(self) -> None:
        self.assert_fails(lambda: self.journal.Write(WriteRequest()), grpc.StatusCode.INVALID_ARGUMENT, "INVALID", "no")

    def test_stream_that_does_not_open(self) -> None:
        stream = StreamsStub(self.channel).Read(ReadRequest())
        self.assert_fails(lambda: list(stream), grpc.StatusCode.INVALID_ARGUMENT, "INVALID", "no")

    def test_stream_that_fails_after_it_opened(self) -> None:
        stream = self.journal.Pipeline(iter([PipelineRequest(requests=[PipelineRequest.Request()] * 2000)]))
        self.assert_fails(lambda: list(stream), grpc.StatusCode.INVALID_ARGUMENT, "TOO_LARGE", "no")

    def test_long_message_that_is_percent_encoded(self) -> None:
        # The node quotes the cluster id that it was asked for.
        metadata = (("cairn-cluster-id", "%" * 2000),)
        request = HighestRequest(persistence_id="a")
        message = self.assert_fails(
            lambda: self.journal.Highest(request, metadata=metadata), grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE", "yes"
        )
        self.assertEqual((len(message), message[-800:]), (1024, "%" * 800))

    def test_message_that_is_not_ascii(self) -> None:
        self.assertTrue(example.append(self.journal, "größe", 0, b""))
        claim = WriteRequest(persistence_id="größe", writer_id="🪨" * 32, after=1)
        claim.atomic_writes.add().events.add(sequence_number=2)
        example.retrying(lambda: self.journal.Write(claim))
        check = WriteRequest(persistence_id="größe", writer_id="other", after=0)
        self.assertIn("🪨" * 32, self.assert_fails(lambda: self.journal.Write(check), grpc.StatusCode.ABORTED, "CONFLICT", "no"))


class Reflection(Connected):
    def test_python_lists_and_calls_the_services_without_stubs(self) -> None:
        database = ProtoReflectionDescriptorDatabase(self.channel)
        self.assertLessEqual(SERVICES, set(database.get_services()))
        pool = descriptor_pool.DescriptorPool(database)
        for service in SERVICES:
            self.assertTrue(pool.FindServiceByName(service).methods)
        method = pool.FindServiceByName("cairn.v1.Cluster").methods_by_name["Status"]
        request, response = (message_factory.GetMessageClass(message) for message in (method.input_type, method.output_type))
        call = self.channel.unary_unary("/cairn.v1.Cluster/Status", request.SerializeToString, response.FromString)
        self.assertEqual(len(json_format.MessageToDict(call(request(), timeout=TIMEOUT))["nodes"]), 3)

    @unittest.skipUnless(shutil.which("grpcurl"), "grpcurl is not on PATH")
    def test_grpcurl_lists_and_calls_the_services_without_proto_files(self) -> None:
        self.assertLessEqual(SERVICES, set(output_of("grpcurl", "-plaintext", ADDRESSES[0], "list").split()))
        self.assertTrue(example.append(self.journal, "grpcurl", 0, b"hi"))
        page = output_of("grpcurl", "-plaintext", "-d", '{"persistence_id": "grpcurl"}', ADDRESSES[0], "cairn.v1.Streams/Read")
        self.assertEqual(json.loads(page)["events"][0]["event"]["payload"]["data"], "aGk=")
