"""The exceptions of a call."""


class CairnError(Exception):
    """A call failed. Unless this is an `UnknownOutcomeError`, it changed nothing."""

    reason: str = ""
    """The API's name for the cause, such as `FENCED`, `NOT_FOUND` or `DENIED`. Empty if the client was closed."""

    rewind: bytes | None = None
    """The offset to continue from, if a subscription's offset is past the point from which the cluster was restored."""


class ConflictError(CairnError):
    """The journal does not end at `after`, or the group exists with other settings."""

    highest: int = 0
    """The journal's highest sequence number."""


class UnknownOutcomeError(CairnError):
    """The call may have been applied, or may still be applied."""

    writer_id: str | None = None
    """Set by `append`. Repeat the call with this writer id to learn the outcome: the events are stored at most once."""
