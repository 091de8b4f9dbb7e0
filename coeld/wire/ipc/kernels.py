"""Holds the measured speeds of this device's kernels, as values without numpy. Pure.

There are three kinds: `dense` is one large matrix, `experts` 8 of 16 experts, `attention`
projections and 512 tokens of KV cache. Each has run with a few numbers of rows: one as in decode,
many as in a prompt. Few rows are limited by reading weights, many by arithmetic.
"""

from itertools import product
from typing import Annotated, Any, Final, Literal, get_args

from msgspec import Meta, Struct, ValidationError, convert, to_builtins
from msgspec.structs import replace

from coeld.errors import FrameError
from coeld.settings.engine import Backend

Kind = Literal["dense", "experts", "attention"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
ROWS: Final = (1, 8, 64)
"""Each kind is measured with these numbers of rows."""
NUMBER_MAX: Final = 2**53 - 1
"""Every JSON reader represents integers up to this exactly."""
Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Positive = Annotated[int, Meta(gt=0, le=NUMBER_MAX)]


class Timing(Struct, frozen=True, array_like=True):
    """One run of `rows` rows took `us` microseconds and read `read_bytes` of weights and KV."""

    rows: Positive
    us: Positive
    read_bytes: Positive
    row_bytes: Positive
    """This is the product of weight bytes and the rows that were multiplied with them."""

    @property
    def mb_per_s(self) -> int:
        """Return the megabytes (10^6 bytes) read per second, which are bytes per microsecond."""
        return max(1, self.read_bytes // self.us)

    @property
    def row_mb_per_s(self) -> int:
        return max(1, self.row_bytes // self.us)


class KernelSpeed(Struct, frozen=True):
    gb_per_s: float
    us_per_row: float


class KernelTable(Struct, frozen=True, omit_defaults=True):
    """Forms `engine.kernels` in /status: the speeds of each kind, by the number of rows. It is
    empty until they are measured."""

    name: str = ""
    warning: str = ""
    dense: dict[str, KernelSpeed] | None = None
    experts: dict[str, KernelSpeed] | None = None
    attention: dict[str, KernelSpeed] | None = None


class Kernels(Struct, frozen=True):
    """Holds all measurements. Calibration may have run out of time before the last ones."""

    timings: dict[Kind, tuple[Timing, ...]]
    clock_mhz: Number = 0
    """The processor was allowed this clock meanwhile; 0 means unknown."""
    cut_us: Number = 0
    """One cut costs this device's processor this long (coeld.engine.worker.timing)."""
    remembered: bool = False
    """An earlier engine on this machine made the measurements."""
    name: str = ""
    """This names the kernels: "avx2", "dotprod", …"""
    warning: str = ""
    """This explains to people why faster kernels are not used."""
    backend: Backend = "native"
    """The experts were measured with this back end, which the device uses."""
    formats: dict[str, Positive] = {}
    """This has `row_mb_per_s` of dense matrices in common tiled formats, with a weight counted as a
    byte. `timings` has 8-bit weights, which x86 without VNNI multiplies much more slowly."""
    hardware: str = ""
    """This changes with the processor, the kernels, the threads and the back end."""

    def speeds(self, routed: bool, fmt: str = "") -> tuple[int, int]:
        """Return MB/s in decode, and weight bytes × rows per microsecond with many rows, of a model
        that is `routed` or dense. In ONNX Runtime, a dense model's slices run as experts do."""
        is_dense = not routed and self.backend == "native"
        timings = self.timings["dense" if is_dense else "experts"]
        many = max(timing.row_mb_per_s for timing in timings)
        return timings[0].mb_per_s, self.formats.get(fmt, many) if is_dense else many

    def moved(self, before: "Kernels", share: float) -> bool:
        """Whether a speed differs by more than that share of what it was."""
        return any(
            abs(now - then) > share * then
            for model in product((False, True), ("", *self.formats))
            for now, then in zip(self.speeds(*model), before.speeds(*model), strict=True)
        )

    def or_better(self, other: "Kernels") -> "Kernels":
        """Take the faster of each run. Runs at different clocks cannot be compared, so the higher
        clock wins."""
        if self.clock_mhz != other.clock_mhz:
            return max(self, other, key=lambda kernels: kernels.clock_mhz)
        best = {}
        for kind in KINDS:
            runs = sorted(self.timings[kind] + other.timings[kind], key=lambda t: (t.rows, -t.us))
            best[kind] = tuple({timing.rows: timing for timing in runs}.values())
        cuts = [kernels.cut_us for kernels in (self, other) if kernels.cut_us]
        formats = dict(sorted([*self.formats.items(), *other.formats.items()]))  # the faster stays
        return replace(self, timings=best, cut_us=min(cuts, default=0), formats=formats)

    def to_json(self) -> dict[str, Any]:
        found: dict[str, Any] = to_builtins(self)
        return found

    @staticmethod
    def from_json(value: Any) -> "Kernels":
        """Invert `to_json`. Raises FrameError."""
        try:
            found = convert(value, Kernels)
        except ValidationError as exc:
            raise FrameError(f"measurements of kernels are ignored: {exc}") from exc
        runs = [found.timings.get(kind, ()) for kind in KINDS]
        if len(found.timings) < len(KINDS) or any(not run or run[0].rows != 1 for run in runs[:2]):
            raise FrameError("measurements of kernels lack one with a single row: ignored")
        return found

    def table(self) -> KernelTable:
        def speeds(kind: Kind) -> dict[str, KernelSpeed] | None:
            if kind not in self.timings:
                return None
            return {
                str(t.rows): KernelSpeed(round(t.mb_per_s / 1000, 2), round(t.us / t.rows, 1))
                for t in self.timings[kind]
            }

        return KernelTable(self.name, self.warning, *map(speeds, KINDS))
