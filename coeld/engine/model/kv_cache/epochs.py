"""Decides which pages a new epoch of the KV cache discards.

A wrong result normally discards all, because nobody knows since when the device has miscomputed.
After a relapse that is known: since it returned. Such a *partial* flush raises the epoch by one,
and a full flush raises it to the next multiple of FULL_STEP. A device that has not seen the return
discards all its pages in either case.
"""

import math
from collections.abc import Collection, Iterable
from typing import Final

from coeld.engine.model.kv_cache.page import BlockTable, Page
from coeld.ids import NodeId

FULL_STEP: Final = 1 << 16
RETURN_MARGIN_S: Final = 10.0
"""Other devices may learn of a return, and use that device, this much earlier than this one."""


class Returns:
    """Remembers the devices that have returned from a wrong result in the present epoch."""

    def __init__(self) -> None:
        self._returned_s: dict[NodeId, float] = {}

    def note(self, node: NodeId, at_s: float) -> None:
        self._returned_s.setdefault(node, at_s - RETURN_MARGIN_S)

    def next_epoch(self, epoch: int, culprit: NodeId | None) -> int:
        return epoch + 1 if culprit in self._returned_s else (epoch // FULL_STEP + 1) * FULL_STEP

    def take_cutoff_s(self, epoch: int, new_epoch: int) -> float:
        """Return the time since which the pages of `epoch` are void in `new_epoch`."""
        returned_s, self._returned_s = self._returned_s, {}
        is_partial = new_epoch == epoch + 1 and new_epoch % FULL_STEP > 0
        return min(returned_s.values(), default=-math.inf) if is_partial else -math.inf


def detach(roots: Iterable[Page], tables: Collection[BlockTable], since_s: float) -> set[Page]:
    """Take the pages that were written since then out of the trees, with all that follow them, and
    return the others. Open sequences go on outside, and take the pages that they may write to."""
    writable, kept = {page for table in tables for page in table.pages[-2:]}, set[Page]()
    for root in roots:
        outside, parents = Page(root.order, None, []), [root]
        while parents:
            for page in [*(parent := parents.pop()).children]:
                if page.written_s < since_s and page not in writable:
                    kept.add(page)
                    parents.append(page)
                else:
                    parent.children.remove(page)
                    outside.children.append(page)
                    page.parent = outside
        for table in tables:
            table.root = outside if table.root is root else table.root
    return kept
