"""Turns a planned batch (coeld.engine.core.batching) into the inputs of a forward pass."""

from collections.abc import Callable, Sequence

from coeld.compression.rows import Rows
from coeld.engine.core.batching import BatchPlan
from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.core.request import Request
from coeld.engine.model.batch import NO_FLOOR, TOKEN_MASK, Batch, LogitFloor
from coeld.wire.deaths import pack_work


def take_batch(plan: BatchPlan, draft: list[int], shared_tag: int) -> Batch:
    """Take the planned tokens from their requests, where they now count as scheduled."""
    segments, tops, floors, items = [], [], [], []
    for request, count in plan.counts.items():
        if request.tag != shared_tag:
            request.make_private()
        segment = request.segment(count, draft)
        segments.append(segment)
        stop = segment.position + len(segment.keys)
        items.append(request.work(stop, in_pass=True, first=segment.position))
        if segment.outputs:
            tops.append(request.top)
            floors.append(request.sampler.floor)
    top = max(tops) if tops and all(tops) else 0  # 0 means all logits
    floor = LogitFloor._make(map(max, zip(*floors, strict=True))) if top else NO_FLOOR  # the lowest
    work = pack_work(items)
    return Batch(segments, plan.considered[0].wants_logits, top, plan.error, work=work, floor=floor)


def embed_with_images(
    requests: Sequence[Request],
    batch: Batch,
    embed: Callable[[list[int]], Rows],
    boundary: Callable[[Request], RequestBoundary],
) -> Rows | None:
    """Return the input of the first layer, or None if the batch has no image tokens."""
    pairs = [*zip(requests, batch.segments, strict=True)]
    if not any(r.images and r.images.within(s.position, len(s.keys)) for r, s in pairs):
        return None
    hidden = embed([key & TOKEN_MASK for segment in batch.segments for key in segment.keys])
    row = 0
    for request, segment in pairs:
        if request.images:
            with boundary(request):
                request.images.insert(hidden[row : row + len(segment.keys)], segment.position)
        row += len(segment.keys)
    return hidden
