"""Stores one atomic write, at most once."""

from ._endpoints import Endpoints
from ._errors import UnknownOutcomeError
from ._failures import AttemptError
from ._operation import Operation
from ._proto import common_pb2 as common
from ._proto.journal_pb2 import WriteRequest, WriteResponse


async def write(endpoints: Endpoints, request: WriteRequest) -> None:
    operation = Operation(endpoints, f"append to {request.persistence_id!r}", "command")
    try:
        while True:
            async with operation.attempt() as attempt:
                [outcome] = (await attempt.unary("Journal/Write", request, WriteResponse)).outcomes
                if outcome.HasField("stored"):
                    return
                raise AttemptError(outcome.refused, is_final=_rules_out_earlier_attempts(outcome.refused, request.after))
    except UnknownOutcomeError as error:
        error.writer_id = request.writer_id
        raise


def _rules_out_earlier_attempts(refusal: common.Failure, after: int) -> bool:
    if refusal.reason == common.REASON_CONFLICT:
        # An attempt that is still in flight is stored if the journal reaches `after` first.
        return refusal.highest >= after
    return refusal.reason in (common.REASON_FENCED, common.REASON_EPOCH_MOVED)
