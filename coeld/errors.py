"""Defines every error that a user or a peer can see, as one tree.

RequestError is the caller's mistake (HTTP 4xx), Unavailable means "not now" (HTTP 503), and
PeerError occurs between devices and is never shown to users as such. The text of every error says
what happened, what it means and what to do. Programming mistakes are assertions instead.
"""

from typing import Self

from coeld.ids import NodeId


class CoeldError(Exception):
    """Everything that coeld raises on purpose derives from this class."""

    nodes: tuple[NodeId, ...] | None = None
    """These devices have computed the NaN of a WrongResult, or died with an EngineGone."""

    def copy(self, message: str = "") -> Self:
        """Return an error of this class with the same details, and with `message` if it is given.
        An error that several requests share is copied before it is raised or reworded, because
        raising it also changes its traceback."""
        other = type(self).__new__(type(self), message or str(self))  # constructors differ
        other.__dict__.update(self.__dict__)
        return other


class InternalError(CoeldError):
    """A request has met a bug, which has ended only that request."""


class ConfigError(CoeldError):
    """A configuration key is unknown, has the wrong type, or is out of range."""


class StartError(CoeldError):
    """The daemon cannot start on this machine as configured."""


class WorkerError(CoeldError):
    """A worker process has crashed or hung, or cannot be started."""


class GpuError(CoeldError):
    """The GPU cannot be used, or has failed. The CPU computes instead."""


class OnnxRuntimeError(CoeldError):
    """ONNX Runtime cannot be loaded, or cannot open or run a model."""


class WrongResult(CoeldError):
    """A device has computed something wrong, so the answer was stopped."""


class ModelError(CoeldError):
    """Something is wrong with a model, its file or the store."""


class UnknownModel(ModelError):
    """No model has that name."""


class BadModelFile(ModelError):
    """A file is truncated, corrupt or of another format."""


class UnsupportedModel(ModelError):
    """The model is well-formed, but coeld cannot run it."""


class BadChecksum(ModelError):
    """The bytes are not the ones that were asked for."""


class FetchFailed(ModelError):
    """The download did not work."""


class DiskFull(ModelError):
    """The disk has no room left."""


class BudgetTooSmall(ModelError):
    """Even the narrowest weights are too many for the budget."""

    def __init__(self, budget_bytes: int, smallest_bytes: int) -> None:
        super().__init__(
            f"a budget of {budget_bytes / 1e6:.2f} MB is too small: with every expert at its "
            f"fewest bits the model has {smallest_bytes / 1e6:.2f} MB of weights. Give at least "
            f"{-(-smallest_bytes // 1000)}kB, or shrink the rest with --trunk-bits 4."
        )
        self.smallest_bytes = smallest_bytes


class RequestError(CoeldError):
    """The caller made a mistake. `param` names the offending field, `code` is OpenAI's error
    code."""

    def __init__(self, message: str, param: str | None = None, code: str | None = None) -> None:
        super().__init__(message)
        self.param = param
        self.code = code


class BadRequest(RequestError):
    """A field is missing, has the wrong type or is out of range."""


class ContextTooLong(RequestError):
    """The prompt does not fit into the context."""

    def __init__(
        self, message: str, param: str | None = None, tokens: tuple[int, int] | None = None
    ) -> None:
        """`tokens` holds the lengths of the prompt and of the context."""
        super().__init__(message, param, "context_length_exceeded")
        self.tokens = tokens


class FatalRequest(RequestError):
    """The request crashes engines; see coeld.wire.deaths."""

    def __init__(self) -> None:
        super().__init__(
            "This request is refused, because an engine has crashed twice while computing it. It "
            "probably meets a bug. Shorten it, or simplify its schema, grammar or tools. The "
            "devices' logs say how the engines ended.",
            code="fatal_request",
        )


class NanOnOneDevice(WrongResult):
    """A device has computed NaN or infinity for a request that no other took part in."""


class Unavailable(CoeldError):
    """The request cannot be answered now; a later retry may work."""


class NoDaemon(Unavailable):
    """No daemon listens on the socket, or it has ended the connection."""


class NotCovered(Unavailable):
    """Some experts have no owner in the swarm."""

    def __init__(self, message: str, missing_bytes: int = 0) -> None:
        super().__init__(message)
        self.missing_bytes = missing_bytes


class NoModel(Unavailable):
    """No model is installed, or it cannot be opened."""


class Starting(NoModel):
    """The engine starts or loads its model: a few seconds more."""


class Overloaded(Unavailable):
    """Too many requests are in progress."""


class Updating(Unavailable):
    """This device begins no requests until it has the new version of its model."""


class Withdrawn(CoeldError):
    """A request's entry has taken it back before its prefill, to send it to another member."""


class EngineGone(Unavailable):
    """The engine process died in the middle of the request."""


class EngineHung(EngineGone):
    """The engine makes no progress, but may go on later."""


class PeerError(CoeldError):
    """A call to another device failed. Callers retry elsewhere; users see it only when nothing is
    left to try."""

    def __init__(self, message: str, node: NodeId | None = None) -> None:
        """`node` names the device that caused the error, if that is known."""
        super().__init__(message)
        self.node = node


class PeerGone(PeerError):
    """The connection was refused or lost."""


class PeerSlow(PeerError):
    """No answer came before the deadline."""


class PeerRefused(PeerError):
    """The peer answered with an error."""


class CacheFull(PeerRefused):
    """A device has no memory for more KV pages."""


class PeerBusy(PeerRefused):
    """A device refuses optional work, because it is working for a request."""


class DiskFailed(PeerRefused):
    """A device cannot read an offloaded expert."""


class RowsMissing(PeerRefused):
    """No disk that can be reached has some rows of the model's n-gram table."""


class Interrupted(PeerRefused):
    """A group has lost the rank in `node`. The next attempt uses that rank's standby."""


class Diverged(Interrupted):
    """The ranks of a group have computed different results. `node` is a rank that the majority
    contradicts, or None if there is no majority."""

    is_flushed = False
    """This device has led that group, and has flushed its KV cache."""


class Overflowed(Interrupted):
    """The rank or stage in `node`, or with None this device, has computed NaN or infinity. The
    cause may be the request."""


class Excluded(PeerRefused):
    """The route needs a device that has computed wrong results."""


class FrameError(PeerError):
    """The bytes received are not a valid frame or message."""


class NotFinite(FrameError):
    """The rows in a frame contain NaN or infinity."""


def is_store_locked(error: Exception) -> bool:
    """Return whether a change of the store failed only because another one was under way."""
    return isinstance(error.__context__, BlockingIOError)
