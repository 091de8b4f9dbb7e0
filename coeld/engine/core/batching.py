"""Chooses the tokens of the next forward pass (continuous batching). Pure: it changes no request.

A batch holds the next token of each decoding request, and then either short prompts or a chunk of
one long prompt. The prompt with the fewest tokens left goes first, but the oldest gets a chunk at
regular intervals, so none starves.

Long prompts and running answers get half of the time each: after a chunk, the answers decode for
as long as it took. A few tokens of the prompt in every batch would be smoother, but far slower in
a mixture of experts, where each of them reads its own experts.

The request that has waited longest decides which others may join it: all must want the same kind
of output and skip the same pipeline stages. A prompt with quantized transfers has batches of its
own, and so has a request that may have killed an engine. A request's logits do not depend on the
other requests in its batch.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from coeld.engine.core.request import Request
from coeld.engine.model.batch import FUSION_TOKENS, PRIVATE
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.facts import BATCH_TOKENS_MAX, CHUNK_TOKENS
from coeld.wire.routes import ChunkSizes, chunk_for

MIXED_CHUNK_TOKENS: Final = 64
"""Limits a chunk while other requests wait for their next token, and its rows of logits."""
SHORT_PROMPT_TOKENS: Final = 1024
"""A prompt with more uncached tokens is long. The oldest prompt gets a chunk whenever this many
tokens have overtaken it."""

_BY_TURN: Final = attrgetter("turn")


class BatchPlan(NamedTuple):
    """Lists the requests that go into a batch, with their numbers of tokens."""

    counts: dict[Request, int]
    """Maps each request to its number of tokens, in the order of the batch's segments."""
    considered: list[Request]
    """These have had their turn, including the prompts that found no room."""
    error: float
    """Each transfer may have this relative error."""


class TimeSharing:
    """Tracks what running answers and the oldest prompt are owed."""

    def __init__(self) -> None:
        self.expects_request = False
        """A request is about to open, and should not find another long chunk under way."""
        self._owed_s = 0.0
        """Answers may decode for this long before the next chunk of a long prompt."""
        self._overtaking_tokens = 0
        """Other prompts have had this many tokens since the last chunk of the oldest."""

    def prompts(self, active: Sequence[Request]) -> list[Request]:
        """Return the prompts that the next batch may take, in order of priority."""
        prompts = _ready_prompts(active)
        if self.expects_request or (self._owed_s > 0 and any(map(is_answering, active))):
            prompts = [request for request in prompts if not _is_long(request)]
        if self._overtaking_tokens >= SHORT_PROMPT_TOKENS:
            return prompts[:1]
        prompts.sort(key=lambda request: len(request.tokens) - request.scheduled)
        return [request for request in prompts if not _is_long(request)] or prompts[:1]

    def planned(self, plan: BatchPlan, active: Sequence[Request]) -> None:
        """Count a batch, before its tokens are scheduled."""
        prompts = _ready_prompts(active)
        if not prompts or prompts[0] in plan.counts:
            self._overtaking_tokens = 0
        else:
            self._overtaking_tokens += sum(plan.counts.get(request, 0) for request in prompts)

    def finished(self, batch: Sequence[Request], active: Sequence[Request], took_s: float) -> None:
        """Count the time of a batch, before its requests get their outputs. The last chunk before
        an answer begins is owed to it too, so a brief answer is not interrupted at all."""
        answering = any(map(is_answering, active))
        if any(map(_is_long, batch)):
            self._owed_s = took_s + (self._owed_s if answering else 0)
        elif answering:
            self._owed_s = max(0.0, self._owed_s - took_s)


def next_batch(
    active: Sequence[Request],
    stages: int,
    chunk_tokens: int,
    error_allowed: Callable[[float], float],
    sharing: TimeSharing,
) -> BatchPlan | None:
    """Plan the next batch, or return None if no request has tokens that may run now.

    `active` is in the order of admission, and `stages` is the length of the pipeline. Prompts fill
    the batch up to `chunk_tokens`. `error_allowed` converts a KL budget to the error per transfer.
    """
    ready = [r for r in active if _is_ready(r) and is_decoding(r)] + sharing.prompts(active)
    if not ready:
        return None
    first = min(ready, key=_BY_TURN)
    error = _error(first, error_allowed)
    if error or first.is_suspected:
        ready = [first]
    else:
        key = _batch_key(first)
        ready = [r for r in ready if _batch_key(r) == key and not _error(r, error_allowed)]
        ready = [request for request in ready if not request.is_suspected]

    # Decoding requests are spread over as many batches as there are stages, to keep all busy.
    decoding = sum(request.computed >= request.first_output > 0 for request in active)
    decodes_max = max(1, -(-decoding // stages))
    decodes = sorted(filter(is_decoding, ready), key=_BY_TURN)[:decodes_max]
    counts = dict.fromkeys(decodes, 1)
    prefills = [request for request in ready if not is_decoding(request)]
    if prefills:
        counts |= _chunks(prefills, chunk_tokens, len(decodes), decoding > 0)
    return BatchPlan(counts, decodes + prefills, error)


def pipeline_chunk(active: Sequence[Request], sizes: ChunkSizes) -> int:
    """Return the chunk for the uncached tokens of all prompts together. Running answers keep the
    stages busy themselves, and a KL budget is calibrated with whole windows of tokens."""
    if any(request.generated or request.kl_budget or request.pruning for request in active):
        return CHUNK_TOKENS
    return chunk_for(sizes, sum(map(_uncached_tokens, active)))


def is_decoding(request: Request) -> bool:
    """Return whether only its last token is left to compute, and none is in flight."""
    return request.scheduled == request.computed == len(request.tokens) - 1


def is_answering(request: Request) -> bool:
    """Return whether it has begun its answer, and has nothing to replay."""
    return request.generated > 0 and request.computed >= request.first_output


def ready_to_open(active: Sequence[Request]) -> list[Request]:
    """Return the requests to look up in the prefix cache now. A request waits while an earlier one
    computes a prefix that both have."""
    return [
        request
        for at, request in enumerate(active)
        if request.sequence is None
        and not any(_computes_shared_page(earlier, request) for earlier in active[:at])
    ]


def stages_needed(request: Request) -> int:
    """Return how many stages must compute the request's scheduled tokens. A replay skips the last
    stages if they still have them."""
    return max(at for at, cached in enumerate(request.cached, 1) if cached < request.scheduled)


def _is_ready(request: Request) -> bool:
    return request.sequence is not None and request.scheduled < request.available


def _ready_prompts(active: Sequence[Request]) -> list[Request]:
    return [request for request in active if _is_ready(request) and not is_decoding(request)]


def _is_long(request: Request) -> bool:
    """The replay of an interrupted answer never counts as a long prompt."""
    return _uncached_tokens(request) > SHORT_PROMPT_TOKENS and not request.generated


def _uncached_tokens(request: Request) -> int:
    return len(request.prompt) - (request.stats.reused or 0)


def _chunks(
    prefills: list[Request], chunk_tokens: int, decode_tokens: int, others_decode: bool
) -> dict[Request, int]:
    """Divide the rest of a batch among prompts, in their order."""
    left = {request: _chunk_end(request) - request.scheduled for request in prefills}
    counts: dict[Request, int] = {}
    used = decode_tokens
    room = chunk_tokens - used
    for request in prefills:
        wants_all_logits = request.wants_logits and request.first_output < len(request.tokens) - 1
        needs_several = left[request] > chunk_tokens or _is_long(request)
        delays_others = needs_several and (used > 0 or others_decode)
        if wants_all_logits:
            unscored = max(0, request.first_output - request.scheduled)
            room = min(room, unscored + MIXED_CHUNK_TOKENS)
        if delays_others:
            room = min(room, MIXED_CHUNK_TOKENS)
        if room <= 0:
            break
        count = min(_whole_windows(request, room, BATCH_TOKENS_MAX - used), left[request])
        if request.images:
            count = request.images.chunk(request.scheduled, count, BATCH_TOKENS_MAX - used)
        if count:
            counts[request] = count
            room -= count
            used += count
    return counts


def _whole_windows(request: Request, wanted: int, most: int) -> int:
    """Return the length of a chunk that divides no window of pruned tokens. It is `wanted`, rounded
    up if that is at most `most`, and else down."""
    stop = request.scheduled + wanted
    if request.pruning is None or stop >= request.pruning.stop:
        return wanted
    longer = wanted + -stop % FUSION_TOKENS
    return longer if longer <= most else max(0, longer - FUSION_TOKENS)


def _error(request: Request, error_allowed: Callable[[float], float]) -> float:
    """Return the error that the request's next tokens may have. Only prompts may have any."""
    lossy = request.kl_budget > 0 and not is_decoding(request)
    return error_allowed(request.transfer_budget) if lossy else 0.0


def _batch_key(request: Request) -> tuple[bool, list[bool]]:
    """A batch goes through all stages that any request needs, so all must skip the same."""
    return request.wants_logits, [cached > request.scheduled for cached in request.cached]


def _chunk_end(request: Request) -> int:
    """A chunk ends where a stage's cache does, so that the stage can skip all of it."""
    return min([request.available, *(n for n in request.cached if n > request.scheduled)])


def _computes_shared_page(earlier: Request, later: Request) -> bool:
    """Return whether the earlier request is about to compute a page that the later can share."""
    stop = (earlier.computed // PAGE_TOKENS + 1) * PAGE_TOKENS
    shares = not earlier.tag & PRIVATE and stop <= min(len(earlier.keys), later.first_output)
    return shares and earlier.keys[:stop] == later.keys[:stop]
