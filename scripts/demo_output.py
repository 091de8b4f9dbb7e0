"""Shows the demo's commands, their output and its answers in the terminal, and draws them."""

import contextlib
import io
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from coeld.ui import cli
from coeld.ui.render.answer_stats import stats_lines
from coeld.ui.render.columns import COLUMNS, wrapped
from coeld.ui.render.word_wrap import WordWrapper
from lab.daemons.driver import ANSWER_TOKENS, Device, Failed, print_now, stream

LETTER = Path(__file__).with_name("demo_letter.txt")
QUESTION = "When and why is it closed?"
LETTER_ANSWER_TOKENS = 32
SILENT_S_MAX = 10


class Answer(NamedTuple):
    pieces: list[str]
    usage: dict[str, Any]


class Transcript(io.StringIO):
    """Passes the output on to the terminal, and keeps it."""

    def __init__(self) -> None:
        super().__init__()
        self._written_s = time.monotonic()

    @contextlib.contextmanager
    def reporting_waits(self) -> Iterator[None]:
        """Says on stderr that the demo still runs, whenever it has been silent after a line."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(1):
                silent_s = time.monotonic() - self._written_s
                if silent_s >= SILENT_S_MAX and self.getvalue()[-1:] in ("", "\n"):
                    print("\033[2mwaiting for the devices ...\033[0m", file=sys.stderr)
                    self._written_s = time.monotonic()

        watcher = threading.Thread(target=watch, name="demo.waits")
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()

    def write(self, text: str) -> int:
        self._written_s = time.monotonic()
        print(text, end="", file=sys.__stdout__, flush=True)
        return super().write(text)

    def draw(self, path: Path) -> None:
        from rich.console import Console
        from rich.text import Text

        console = Console(record=True, width=COLUMNS, file=io.StringIO())
        console.print(Text.from_ansi(self.getvalue().strip()))
        console.save_svg(str(path), title="scripts/demo", unique_id="coeld-demo")


def say(text: str) -> None:
    print_now("\n".join(wrapped(text)))


def stage(title: str) -> None:
    print_now(f"\n\033[1;36m{title}\033[0m")


def show_command(command: str) -> None:
    print_now(f"\033[1m$ coeld {command}\033[0m")


def coeld(device: Device, command: str, grep: str = "") -> None:
    """Run a command at a device, and show the lines of its output that contain `grep`."""
    show_command(f"{command} | grep '{grep}'" if grep else command)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        status = cli.main([*command.split(), "--socket", str(device.socket)])
    lines = [line for line in output.getvalue().splitlines() if grep in line]
    if status or not lines:
        raise Failed(f"`coeld {command}` has shown nothing")
    print_now("\n".join(lines))


def ask(
    device: Device,
    prompt: str | None,
    kl_budget: float = 0,
    interruption: tuple[int, Callable[[], str]] | None = None,
) -> Answer:
    """Show an answer as `coeld ask` does. An `interruption` is called after so many pieces of the
    text, and what it returns is shown among them."""
    options = " --stats" * (not interruption) + f" --kl-budget {kl_budget}" * bool(kl_budget)
    tokens = ANSWER_TOKENS if prompt else LETTER_ANSWER_TOKENS
    source = f'"{prompt}"' if prompt else f"--max-tokens {tokens} - < prompt.txt"
    show_command(f"ask{options} {source}")
    text = prompt or f"{QUESTION}\n\n{LETTER.read_text(encoding='utf-8')}"
    ours = {"kl_budget": kl_budget}
    pieces, usage, wrapper = list[str](), dict[str, Any](), WordWrapper(COLUMNS)
    for chunk in stream(device.socket, text, tokens, model=device.model, x_coeld=ours):
        usage = chunk.get("usage") or usage
        if piece := "".join(each["delta"].get("content") or "" for each in chunk["choices"]):
            pieces.append(piece)
            print(wrapper.feed(piece), end="", flush=True)
            if interruption and len(pieces) == interruption[0]:
                print(wrapper.flush(), end="", flush=True)
                note = wrapper.feed(f" <{interruption[1]()}>") + wrapper.flush()
                print(f"\033[31m{note}\033[0m", end="", flush=True)
    if not (pieces and usage):
        raise Failed("the answer is incomplete")
    print_now(wrapper.flush())
    for line in stats_lines(usage, detailed=not interruption):
        print_now("\n".join(f"\033[2m{part}\033[0m" for part in wrapped(line)))
    return Answer(pieces, usage)
