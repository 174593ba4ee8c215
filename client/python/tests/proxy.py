"""A gRPC proxy in front of a real node, which breaks the calls that a test chooses."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import grpc


class BrokenError(Exception):
    """Ends a call without a `Failure`, as a broken connection does."""


def lose_response(responses):
    list(responses())
    raise BrokenError


def lose_request(responses):
    raise BrokenError


def break_after(count):
    def fault(responses):
        stream = responses()
        for _ in range(count):
            yield next(stream)
        stream.cancel()
        raise BrokenError

    return fault


class Proxy(grpc.GenericRpcHandler):
    def __init__(self, target):
        self.faults = defaultdict(list)
        """For a method such as `Journal/Write`, what happens to its next calls. Each gets a function that forwards it."""
        self._targets = {}
        self.point_at(target)
        self._server = grpc.server(ThreadPoolExecutor(8), [self], options=[("grpc.max_receive_message_length", -1)])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def point_at(self, target):
        """Like a load balancer, it leaves the existing connections where they are."""
        self._channel = grpc.insecure_channel(target, [("grpc.max_receive_message_length", -1)])

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self.drop_connections()
        self._server.stop(None).wait()

    def drop_connections(self):
        self._targets.clear()

    def service(self, details):
        def relay(requests, context):
            def responses():
                channel = self._targets.setdefault(context.peer(), self._channel)
                call = channel.stream_stream(details.method)(requests, metadata=details.invocation_metadata)
                context.add_callback(call.cancel)
                return call

            faults = self.faults[details.method.removeprefix("/cairn.v1.")]
            try:
                yield from faults.pop(0)(responses) if faults else responses()
            except BrokenError:
                context.abort(grpc.StatusCode.UNAVAILABLE, "broken by the test")
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())
                context.abort(error.code(), error.details())

        return grpc.stream_stream_rpc_method_handler(relay)
