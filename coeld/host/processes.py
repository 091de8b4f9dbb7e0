"""Gives any child process its environment, and reads the processor time of a process."""

import os
import sys
from typing import Final

from coeld.host.small_files import text

SECRET_VARIABLES: Final = ("COELD_SWARM_TOKEN", "COELD_SWARM_BROKERS")


def without_secrets() -> dict[str, str]:
    """Returns this process's environment without the settings that may hold a secret."""
    return {name: value for name, value in os.environ.items() if name not in SECRET_VARIABLES}


def environment() -> dict[str, str]:
    """Returns the environment for a Python child, without secrets. The child finds its modules
    where this process did, not in the working directory, which may be a checkout whose kernels are
    not built."""
    return without_secrets() | {"PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(sys.path)}


def cpu_time_s(pid: int) -> float:
    """Returns the processor time that a process has used, or 0 if there is no such process."""
    fields = text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")
