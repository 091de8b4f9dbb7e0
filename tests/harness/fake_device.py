"""Runs one real agent with the fake engine and the fake model, and commands that ask it."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.daemons.agents import Section, running, serving
from lab.waiting import WAIT_S
from tests.fakes.agents import Device
from tests.fakes.fake_model import install


@contextmanager
def serving_device(folder: Path, **sections: Section) -> Iterator[Device]:
    """Yield the device "one" when it serves the model in `folder / "store"`."""
    install(folder / "store")
    one = Device(folder / "one", folder / "store", **sections)
    with running(one):
        one.wait(serving)
        yield one


def command_for(device: Device, *words: str) -> list[str]:
    return [sys.executable, "-m", "coeld", *words, "--socket", str(device.socket)]


def coeld(device: Device, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    piped = {"input": stdin} if stdin else {"stdin": subprocess.DEVNULL}
    options = {"capture_output": True, "text": True, "timeout": WAIT_S}
    return subprocess.run(command_for(device, *words), **piped, **options, check=False)
