"""Carries an error to another process, which then raises the same class."""

from typing import Final

from msgspec import Struct

from coeld import errors
from coeld.errors import CoeldError

NO_MEMORY: Final = (
    "This device has not enough memory for the request at the moment. Ask again, or send less."
)
DETAILS: Final = ("param", "code", "missing_bytes", "tokens", "nodes")
"""Some errors have these attributes besides their message."""


class Failure(Struct, frozen=True, omit_defaults=True, tag_field="ev", tag="error"):
    type: str
    """This names a class in coeld.errors; any other name stands for CoeldError."""
    message: str
    param: str | None = None
    code: str | None = None
    missing_bytes: int | None = None
    tokens: tuple[int, int] | None = None
    nodes: tuple[str, ...] | None = None

    @staticmethod
    def of(exc: Exception) -> "Failure":
        name = type(exc).__name__
        plain = "not enough memory is free on this device" if isinstance(exc, MemoryError) else name
        details = {detail: getattr(exc, detail, None) for detail in DETAILS}
        return Failure(name, str(exc) or plain, **details)

    def to_error(self) -> CoeldError:
        kind = getattr(errors, self.type, CoeldError)
        if not (isinstance(kind, type) and issubclass(kind, CoeldError)):
            kind = CoeldError
        error: CoeldError = kind.__new__(kind)  # the constructors take different arguments
        Exception.__init__(error, self.message)
        for detail in DETAILS:
            setattr(error, detail, getattr(self, detail))
        return error
