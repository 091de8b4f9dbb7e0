"""Overlaps a prefill's all-reduces with its computing (dual-batch overlap, as in DeepSeek-V3).

A group splits a long chunk of a prompt into two micro-batches, each with a thread and a channel.
They take turns, operator by operator: while the sums of one travel, the other computes. The second
runs each operator after the first, so it finds the first's keys, values and recurrent state. No
bit of the result changes.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from coeld.compression.rows import Rows
from coeld.engine.model.batch import FUSION_TOKENS, Batch, Segment
from coeld.engine.model.native import function
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.transport.channel import GroupChannel

MICRO_BATCH_TOKENS_MIN: Final = 128
"""Each micro-batch reads the weights anew. With fewer tokens, that costs more than it gains."""


def can_split(batch: Batch) -> bool:
    """Return whether a batch is one long segment whose tokens attend only to earlier ones."""
    if len(batch.segments) > 1:
        return False
    (segment,) = batch.segments
    is_long = len(segment.keys) >= 2 * MICRO_BATCH_TOKENS_MIN and not segment.draft
    return is_long and not any(image.bidirectional for image in segment.images)


def halves(segment: Segment) -> tuple[Segment, Segment]:
    keys, outputs, middle = segment.keys, segment.outputs, len(segment.keys) // 2
    if segment.pruning:
        middle -= (segment.position + middle) % FUSION_TOKENS
    later = min(outputs, len(keys) - middle)
    return (
        segment._replace(keys=keys[:middle], outputs=outputs - later),
        segment._replace(position=segment.position + middle, keys=keys[middle:], outputs=later),
    )


def interleaved(channels: list[GroupChannel], run: Callable[[int], Rows], lag: bool) -> list[Rows]:
    """Return `run(0)` and `run(1)`, whose operators take turns on these two channels. With
    `lag`, the second is one more turn behind (native/operators/streams.h)."""

    def skip_turn(index: int) -> None:
        for name in "coeld_take_turn", "coeld_pass_turn":
            function(name, "", "p")(channels[index].address)

    def run_or_stop(index: int) -> Rows:
        try:
            if lag and index == 1:
                skip_turn(index)
            out = run(index)
            if lag and index == 0:
                skip_turn(index)
            return out
        except BaseException:
            function("coeld_stop_turns", "", "p")(channels[index].address)
            raise

    function("coeld_begin_turns", "", "pp")(*(channel.address for channel in channels))
    try:
        with ThreadPoolExecutor(1, "micro-batch", PROGRESS.helper()) as thread:
            second = thread.submit(run_or_stop, 1)
            return [run_or_stop(0), second.result()]
    finally:
        for channel in channels:
            channel.group.partner = 0
