"""`--wait` carries a question over a restart of the daemon."""

import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.daemons.agents import running, serving
from lab.daemons.driver import COELD
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
Start = Callable[..., subprocess.Popen]
STOPS = pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])


@pytest.fixture
def device(tmp_path: Path) -> Device:
    install(tmp_path / "store")
    return Device(tmp_path / "one", tmp_path / "store")


@pytest.fixture
def start(device: Device) -> Iterator[Start]:
    def command(*words: str, stdin: str = "") -> subprocess.Popen:
        (path := device.folder / "input").write_text(stdin)
        argv, file = [COELD, *words, "--config", device.config], stack.enter_context(path.open())
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = stack.enter_context(subprocess.Popen(argv, stdin=file, text=True, **pipes))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield command


def has_begun_waiting(process: subprocess.Popen) -> bool:
    return any("waiting up to 300 s" in line for line in process.stderr)


def test_only_an_explicit_wait_covers_a_daemon_that_is_not_there(device, start: Start) -> None:
    for options, waits in ((), False), (("--wait", "0.7"), True):
        error = (asking := start("ask", "hello", *options)).communicate()[1]
        assert (asking.returncode, "waiting up to" in error) == (1, waits)
        assert "no daemon answers" in error.splitlines()[-1]
    both = start("ask", "hello", "--wait", "300"), start("chat", "--wait", "300", stdin="hello\n")
    assert all(map(has_begun_waiting, both))
    with running(device):
        for each in both:
            assert ("you said: hello" in each.stdout.read(), each.wait()) == (True, 0)


@STOPS
def test_a_question_without_any_text_yet_is_asked_again(device, start: Start, stop) -> None:
    with running(device):
        device.wait(serving)
        asking = start("ask", "silent", "--wait", "300")
        device.wait(lambda status: status["requests"])
        device.stop(stop)
        assert has_begun_waiting(asking)
        device.start().wait(lambda status: status["requests"])
        assert asking.poll() is None


@STOPS
def test_an_answer_that_has_begun_is_not_printed_twice(device, start: Start, stop) -> None:
    with running(device):
        device.wait(serving)
        asking = start("ask", "slowly", "--wait", "300")
        assert asking.stdout.read(1)
        device.stop(stop)
        assert ("waiting" in asking.communicate()[1], asking.returncode) == (False, 1)
