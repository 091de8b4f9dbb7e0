"""How long a device reads from its disk when another one is lost. Pure."""

from collections import Counter
from collections.abc import Collection, Sequence

from coeld.common.ids import Lot


def takeovers_s(
    held: Sequence[Collection[Lot]], disks_mb_per_s: Sequence[int], lot_bytes: int
) -> list[float | None]:
    """For each device, after the worst loss of one other: the lots that nobody else has `held` are
    read in equal parts by this device and the remaining holders. 0: there is nothing to read;
    None: the speed of its disk is not known."""
    copies = Counter(lot for lots in held for lot in lots)
    alone = {d: sum(copies[lot] == 1 for lot in lots) for d, lots in enumerate(held) if lots}

    def seconds(device: int, mb_per_s: int) -> float | None:
        others = [count for other, count in alone.items() if other != device]
        if not any(others):
            return 0.0
        return max(others) / len(others) * lot_bytes / 1e6 / mb_per_s if mb_per_s else None

    return [seconds(*each) for each in enumerate(disks_mb_per_s)]
