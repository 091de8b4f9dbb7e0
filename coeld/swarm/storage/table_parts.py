"""Decides which parts of a model's n-gram table a disk fetches and deletes. Pure.

The table needs no placement: any device reads rows from any disk that has their part. A disk with
room takes the whole table. A smaller one takes only parts that a single disk has, so that two have
each and one device may fail.

Each part ranks all disks by a hash. A disk deletes a part only if one of a better rank has it, so
disks that decide at the same moment never delete the last copy.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

from coeld.sizing.lot_sets import from_bytes
from coeld.wire.offer import Offer

COPIES: Final = 2
"""This many disks should have each part."""


class TableCopies(NamedTuple):
    """Lists the parts on all disks. Devices at one address count as one: they may share a disk."""

    me: str = ""
    """This is the address of this device."""
    disks: Mapping[str, int] = {}
    """Has a bit for each part, by the address of the disk."""

    def to_fetch(self, missing: Iterable[int], room: int) -> list[int]:
        """Return which of the `missing` parts to fetch into a `room` of so many, in order.

        The rarest come first. Among those, each disk begins with the parts for which it has the
        best rank, so that disks which fetch at the same time take different ones. It then takes
        those of others from the end, which they reach last, or not at all.
        """
        found = {part: self._holders(part) for part in missing}
        wanted = [part for part, holders in found.items() if holders]
        if len(found) > room:
            wanted = [part for part in wanted if len(found[part]) < COPIES]

        def order(part: int) -> tuple[int, int, int]:
            rivals = self._ranked_before(part, self.disks.keys() - found[part])
            return len(found[part]), rivals, -part if rivals else part

        return sorted(wanted, key=order)[: max(0, room)]

    def deletable(self, held: Iterable[int], copies: int) -> list[int]:
        """Return the parts that this disk may delete, if so many `copies` are to remain."""
        return [part for part in held if self._ranked_before(part, self._holders(part)) >= copies]

    def _holders(self, part: int) -> set[str]:
        return {host for host, parts in self.disks.items() if parts >> part & 1}

    def _ranked_before(self, part: int, hosts: Iterable[str]) -> int:
        own = _rank(self.me, part)
        return sum(_rank(host, part) < own for host in hosts)


def _rank(host: str, part: int) -> bytes:
    return blake2b(f"{part} {host}".encode(), digest_size=8).digest()


def parts_by_disk(offers: Iterable[Offer]) -> dict[str, int]:
    """Return a bit for each part on each disk, by its address."""
    disks = defaultdict[str, int](int)
    for offer in offers:
        if offer.model.table is not None:
            disks[offer.device.host] |= from_bytes(offer.model.table.held)
    return dict(disks)
