"""Chooses between the usual seeds and sizes of a check and the full ones, which take hours."""

import os
from typing import TypeVar

T = TypeVar("T")


def sized(usual: T, full: T) -> T:
    return full if os.environ.get("COELD_FULL") == "1" else usual
