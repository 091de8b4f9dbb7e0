"""Shows an import's progress on stderr: as bars on a terminal, elsewhere as a line every 10 %."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from coeld.importing.progress import Progress, stage_of
from coeld.units import duration_text, size_text


@contextmanager
def show_progress() -> Iterator[Progress]:
    if not sys.stderr.isatty():
        yield Lines()
        return
    from rich import progress
    from rich.console import Console

    columns = (
        progress.TextColumn("{task.description:<12}"),
        progress.BarColumn(),
        progress.DownloadColumn(),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    with progress.Progress(*columns, console=Console(stderr=True)) as bars:
        tasks: dict[str, progress.TaskID] = {}

        def show(done: int, total: int, what: str) -> None:
            stage = stage_of(what)
            if stage in tasks:
                bars.update(tasks[stage], completed=done, total=total)
            elif done:
                tasks[stage] = bars.add_task(stage, total=total, completed=done)

        yield show


class Lines:
    """Prints progress as lines. The rate is that since the last line, so resumed bytes do not
    count."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last: dict[str, tuple[int, float]] = {}

    def __call__(self, done: int, total: int, what: str) -> None:
        if not done:  # the import reports its start before the download that it waits for
            return
        stage, now = stage_of(what), self._clock()
        line = f"{stage} {done * 10 // total * 10} % of {size_text(total)}"
        if stage in self._last:
            before, then = self._last[stage]
            if done * 10 // total <= before * 10 // total:
                return
            rate = (done - before) / max(now - then, 1e-6)
            left = duration_text((total - done) / rate)
            line += f", {size_text(round(rate))}/s, {left} left"
        self._last[stage] = done, now
        print(line, file=sys.stderr, flush=True)
