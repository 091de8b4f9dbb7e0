"""Describes how far a device is in switching to the next version of a model."""

from enum import IntEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from coeld.wire.demand import VERSION_MAX, ModelName, Release


class RolloutProgress(IntEnum):
    """States how far a device is on its way to the next version of a model."""

    FETCHING = 0
    READY = 1
    """Its disk has all that it needs to open that version and to hold its present share."""
    FAILED = 2
    """It cannot get that version, for example for lack of disk space, and keeps trying."""


class RolloutPhase(IntEnum):
    """States what happens to requests for the version that is open."""

    SERVING = 0
    DRAINING = 1
    """No more are admitted; some are running."""
    DRAINED = 2
    """None of this device's requests is running."""


class Versions(NamedTuple):
    """Names the version of a model that a slot has open, and the one that it will switch to."""

    name: ModelName = ""
    """It is empty until the slot has opened a model."""
    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 0
    """This version is open, or was until the switch began."""
    phase: RolloutPhase = RolloutPhase.SERVING
    next: Release | None = None
    """This is the newest known version, if it is newer than the open one."""
    progress: RolloutProgress = RolloutProgress.FETCHING
    """It refers to `next`."""


NO_VERSIONS: Final = Versions()
