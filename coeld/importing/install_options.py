"""Defines how a model is to be installed, and chooses the precision of its weights from that.

With a budget, a calibration text shows which experts matter (`quantize.importance`), and the widths
with the least expected error are chosen (`quantize.allocation`).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coeld.errors import BadRequest, ConfigError
from coeld.importing.own_template import OwnTemplate
from coeld.importing.progress import Progress
from coeld.importing.sources.pacing import DownloadLimits
from coeld.settings.text_files import read_text
from coeld.store.store import Store
from coeld.wire.defaults import Defaults

if TYPE_CHECKING:
    from coeld.importing.formats.checkpoint import Checkpoint
    from coeld.importing.quantize.allocation import Allocation, WidthPlan
    from coeld.importing.quantize.precision import Precision

BUDGET_WIDTHS: Final = (8, 4, 3, 2)
"""Within a budget, each expert gets one of these numbers of bits per weight."""
CALIBRATION_BYTES_MAX: Final = 16 << 20
"""Only this much of a calibration text is read, and a sample of that is measured."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstallOptions:
    """Holds the options of `coeld model add`. The defaults keep the precision of the source."""

    update: bool = False
    """Makes the model the next version of the installed one of that name."""
    damaged: bool = False
    """Is set if the installed model of that name needs repair."""
    part: str | None = None
    """Names the only part to add to an installed model, as a key of `install.PARTS`."""
    bits: int | None = None
    trunk_bits: int | None = None
    slices: int | None = None
    budget_bytes: int | None = None
    calibration_text: Path | None = None
    """Is required with `budget_bytes`."""
    chat_template: OwnTemplate | None = None
    limits: DownloadLimits = field(default_factory=DownloadLimits)

    @property
    def repairs(self) -> bool:
        """Returns whether only the missing files of the installed model are to be written."""
        return self.damaged and not self.update


@dataclass(frozen=True, slots=True, kw_only=True)
class InstallHooks:
    """Connects an installation to its caller: a terminal, or the daemon's job process."""

    progress: Progress
    notify: Callable[[str], None]
    """Shows a line of information or a warning."""
    disk_full_advice: Callable[[int], str]
    """Returns text to append to a DiskFull error, given the bytes that were needed."""
    save_defaults: Callable[[Store, str, Defaults], None]
    """Saves the request defaults that a model's source gives, under the model's name."""
    on_wait: Callable[[str], None] = lambda _line: None
    """Receives a line that says why the download waits, and "" when it goes on."""
    on_start: Callable[[int, int], None] = lambda _download_bytes, _import_bytes: None
    """Receives the sizes that remain, once the disk has room for them. `install` sets it."""
    on_allocation: "Callable[[Allocation, WidthPlan], None] | None" = None
    """Receives the widths that were chosen within a budget."""

    def notify_all(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.notify(line)


def choose_precision(
    checkpoint: "Checkpoint", options: InstallOptions, hooks: InstallHooks
) -> "Precision":
    """Returns the precision to import with. Raises BadRequest, BudgetTooSmall and read errors."""
    from coeld.importing.quantize.precision import Precision

    if options.budget_bytes is not None:
        return _fit_budget(checkpoint, options.budget_bytes, options, hooks)
    return Precision(options.bits, options.trunk_bits, slices=options.slices)


def read_calibration_text(path: Path) -> str:
    """Raises BadRequest if the file cannot be read as text."""
    try:
        return read_text(path, CALIBRATION_BYTES_MAX)
    except ConfigError as exc:
        raise BadRequest(f"--calibrate: {exc}") from exc


def _fit_budget(
    checkpoint: "Checkpoint", budget_bytes: int, options: InstallOptions, hooks: InstallHooks
) -> "Precision":
    from coeld.importing.families import blueprint
    from coeld.importing.ngram_import import ngram_import
    from coeld.importing.quantize.allocation import Allocation
    from coeld.importing.quantize.importance import measure, sample
    from coeld.importing.quantize.precision import BLOCK_OF_3_BITS, DEFAULT_BITS, Precision

    def progress_in_bytes(done: int, total: int, what: str) -> None:
        hooks.progress(checkpoint.bytes * done // total, checkpoint.bytes, what)

    assert options.calibration_text is not None
    trunk_bits = options.trunk_bits or DEFAULT_BITS
    plan = blueprint(checkpoint, options.slices)
    vocabulary = checkpoint.vocabulary(plan.shape.vocab)
    if vocabulary is None:
        raise BadRequest(
            "--budget: this model has no tokenizer, so that no text can be measured. Add it with "
            "--bits 8, 4, 3 or 2 instead, or put its tokenizer.json beside the weights."
        )
    tokens = sample(vocabulary.json, read_calibration_text(options.calibration_text))
    table = ngram_import(plan, Precision())
    rows = table.embeddings(tokens) if table else None
    statistics = measure(plan, tokens, options.calibration_text.name, progress_in_bytes, rows)
    possible = sorted(bits for bits in BUDGET_WIDTHS if bits != 3 or plan.block >= BLOCK_OF_3_BITS)
    allocation = Allocation(plan, trunk_bits, statistics, possible)
    chosen = allocation.fit(budget_bytes)
    if hooks.on_allocation:
        hooks.on_allocation(allocation, chosen)
    return Precision(chosen.table, trunk_bits, statistics, options.slices)
