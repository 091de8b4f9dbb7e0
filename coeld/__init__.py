"""coeld: the small computers you own, as one machine that runs a language model.

Nothing here reports to anybody. ONNX Runtime's wheels do by default since 1.29 (an identifier on
disk, events about the process and its models, uploads); it looks for this variable once, when it is
first loaded, so it is set before any other module of coeld can do that.
"""

import os
from pathlib import Path


def installed_version() -> str:
    """Return the version that is on disk now, which each build writes; "" if there is none."""
    try:
        return Path(__file__).with_name("VERSION").read_text("ascii", "replace").strip()
    except OSError:
        return ""


__version__ = installed_version() or "0.6.0+unknown"

os.environ["ORT_DISABLE_TELEMETRY"] = "1"
