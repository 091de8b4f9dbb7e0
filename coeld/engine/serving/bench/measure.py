"""Measures for `coeld bench` and `coeld eval`, on one device and in this process.

Both go through the same OpenModel as the daemon's engine.
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.core.request import Request, Scoring
from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.model.batch import Batch, Opening, Pruning, Segment, Usage
from coeld.engine.model.native import read_memory
from coeld.engine.model.offload.offloader import UNLIMITED
from coeld.engine.model.threads import use_threads
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.rank import Rank
from coeld.engine.parallel.transport.frames import GroupPlan, RankInfo
from coeld.engine.serving.bench.prompts import AS_ANSWERS, real_prompts
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import BadRequest
from coeld.host.heap import give_memory_back, resident_bytes
from coeld.host.memory import default_budget_bytes
from coeld.host.memory import read_memory as host_memory
from coeld.ids import NodeId
from coeld.settings.engine import Backend
from coeld.sizing.facts import CHUNK_TOKENS
from coeld.sizing.kv_bits import KvBits
from coeld.sizing.lot_sets import to_bytes
from coeld.sizing.shares import borders
from coeld.store.footprint import BlobTotals, footprint, token_bytes
from coeld.store.manifest import Manifest, requantize_order
from coeld.store.store import Store
from coeld.wire.ipc.stats import OffloadStats
from coeld.wire.layout import Block

T = TypeVar("T")
SWEEPS: Final = 5
SWEEP_BYTES: Final = 16 << 20, 128 << 20
"""Each thread reads the larger size to measure memory, which is more than last level caches hold.
A board that the model leaves little memory has small caches, and reads at least the smaller."""


class TokenCollector:
    """Listens to a request and keeps its tokens."""

    def __init__(self) -> None:
        self.tokens: list[int] = []

    def token(self, token: int) -> bool:
        self.tokens.append(token)
        return False

    def done(self, request: Request, reason: str) -> None: ...

    def failed(self, request: Request, error: Exception) -> None:
        raise error


def finish(model: OpenModel, *requests: Request) -> int:
    """Run requests to their end. Returns the most bytes of KV cache between two batches."""
    for request in requests:
        model.scheduler.submit(request)
    cache_bytes = 0
    while model.scheduler.active:
        cache_bytes = max(cache_bytes, model.kv.bytes)
        model.scheduler.turn()
    return cache_bytes


def open_local(
    store: Store,
    manifest: Manifest,
    threads: int,
    kv_bits: KvBits = "auto",
    backend: Backend = "native",
) -> OpenModel:
    """Open the model on this device alone. Call once per process."""
    use_threads(threads)
    return _open(store, manifest, kv_bits, backend=backend)


def open_two(
    store: Store,
    names: tuple[str, str],
    threads: int,
    context_tokens: int,
    requantized_percent: int = 0,
    kv_bits: KvBits = "auto",
    backend: Backend = "native",
) -> tuple[OpenModel, OpenModel]:
    """Open two models to compare, the first with some layers in fewer bits and a KV cache of
    `kv_bits`, on that `backend`. Call once per process.

    Raises UnknownModel, BadRequest when they do not have the same tokens or no tokenizer.
    """
    one, two = (store.manifest(name) for name in names)
    if one.tokenizer is None or one.tokenizer != two.tokenizer:
        raise BadRequest(
            f"{names[0]} and {names[1]} cannot be compared: both must have the same tokenizer. "
            "Import both from the same source, with different --bits."
        )
    for manifest in (one, two):
        if context_tokens > manifest.shape.context_max:
            raise BadRequest(f"--context: {manifest.name} goes to {manifest.shape.context_max}.")
    use_threads(threads)
    requantized = requantize_order(one)[: one.shape.layers * requantized_percent // 100]
    room, both = (
        default_budget_bytes(host_memory().available_bytes),
        one.weights_bytes + two.weights_bytes,
    )
    budget = UNLIMITED if both <= room else room * one.weights_bytes // both
    return _open(store, one, kv_bits, requantized, budget, backend), _open(store, two, 16)


def _open(
    store: Store,
    manifest: Manifest,
    kv_bits: KvBits,
    requantized: Collection[int] = (),
    budget_bytes: int = UNLIMITED,
    backend: Backend = "native",
) -> OpenModel:
    model = OpenModel(manifest, store, kv_bits=kv_bits)
    model.use_backend(backend)
    model.hold_everything(requantized, budget_bytes)
    return model


@dataclass(frozen=True, slots=True)
class Speed:
    """Holds the result of a bench run, as medians over its repeats."""

    prompt_tokens: int
    gen_tokens: int
    threads: int
    load_s: float
    """Covers opening and verifying the model, which is faster if its files are in the page
    cache."""
    prefill_tokens_per_s: float
    decode_tokens_per_s: float
    token_bytes: int
    """Decode reads this much per token."""
    memory_mb_per_s: int
    """As many threads read memory this fast in plain sums, measured between the repeats."""
    bandwidth_share: float
    """Divides token_bytes x decode speed by the memory bandwidth, for each repeat apart."""
    weights_bytes: int
    kv_bytes: int
    resident_bytes: int
    parts: list[BlobTotals]
    """Lists what the weights consist of."""
    devices: int = 1
    """So many devices would share the work; this one has done its part alone."""
    exchanges: int = 0
    """The devices would exchange data this often for each token, which is left out."""
    streams: int = 1
    """So many requests ran at once; the speeds are those of all together."""
    offload: OffloadStats | None = None
    """Holds the figures that `/status` has, if the experts exceed the memory."""
    backend: str = "native"
    """Describes what has computed the experts."""


def bench(
    store: Store,
    name: str,
    prompt_tokens: int,
    gen_tokens: int,
    threads: int,
    repeats: int,
    devices: int = 1,
    streams: int = 1,
    kv_bits: KvBits = "auto",
    backend: Backend = "native",
    prompts: Sequence[list[int]] = (),
) -> Speed:
    """Time a prefill of random tokens, then a greedy decode that ignores end-of-turn, `repeats`
    times. With several `devices`, time one rank's part. With experts on disk, use another real text
    in each repeat, sampled as answers are. So are `prompts`, which the repeats take in turn.

    Raises UnknownModel, BadRequest when the tokens do not fit the model's context.
    """
    manifest = store.manifest(name)
    check_context(manifest, prompt_tokens, gen_tokens)
    started = time.perf_counter()
    model = open_local(store, manifest, threads, kv_bits, backend)
    load_s = time.perf_counter() - started
    random = np.random.default_rng(0).integers(0, manifest.shape.vocab, (streams, prompt_tokens))
    each = [random.tolist()] * (repeats + 1)
    if prompts:
        each = [[prompts[n % len(prompts)]] * streams for n in range(repeats + 1)]
    elif model.offloader.offloading:
        each = [real_prompts(model.text, n, streams, prompt_tokens) for n in range(repeats + 1)]
    sampling = AS_ANSWERS if prompts or model.offloader.offloading else None
    run = partial(run_share, devices=devices) if devices > 1 else partial(_run, sampling=sampling)
    runs, memory = by_turns(
        [partial(run, model, one, gen_tokens) for one in each], partial(memory_mb_per_s, threads)
    )
    cache_bytes = max(cache for *_times, cache in runs)
    decode = streams * gen_tokens / median(run[1] for run in runs)
    read = token_bytes(manifest, prompt_tokens + gen_tokens // 2) // devices
    give_memory_back()  # as after each answer
    resident = resident_bytes()
    offload = model.offloader.status() if model.offloader.offloading else None
    shares = (read * gen_tokens / run[1] / mb / 1e6 for run, mb in zip(runs, memory, strict=True))
    return Speed(
        prompt_tokens=prompt_tokens,
        gen_tokens=gen_tokens,
        threads=threads,
        load_s=round(load_s, 3),
        prefill_tokens_per_s=round(random.size / median(run[0] for run in runs), 1),
        decode_tokens_per_s=round(decode, 1),
        token_bytes=read,
        memory_mb_per_s=round(median(memory)),
        bandwidth_share=round(median(shares), 3),
        weights_bytes=manifest.weights_bytes,
        kv_bytes=cache_bytes,
        resident_bytes=resident,
        parts=footprint(manifest),
        devices=devices,
        exchanges=2 * manifest.shape.layers + 1 if devices > 1 else 0,
        streams=streams,
        offload=offload,
        backend=model.backend.describe(),
    )


def by_turns(
    runs: Sequence[Callable[[], T]], bandwidth: Callable[[], int]
) -> tuple[list[T], list[int]]:
    """Return the results of all runs but the first, which warms up, and the memory bandwidth of
    each. That is measured before and after the run, and the higher counts: other programs can only
    lower it."""
    results, bandwidths = zip(*((run(), bandwidth()) for run in runs), strict=True)
    return [*results[1:]], [*map(max, pairwise(bandwidths))]


def check_context(manifest: Manifest, prompt_tokens: int, gen_tokens: int) -> None:
    """Raises BadRequest."""
    if prompt_tokens + gen_tokens > manifest.shape.context_max:
        raise BadRequest(
            f"{prompt_tokens} + {gen_tokens} tokens do not fit the context of "
            f"{manifest.shape.context_max}: ask for fewer."
        )


def memory_mb_per_s(threads: int) -> int:
    """Return how fast `threads` threads read memory in plain sums, as the best of a few runs.
    Decode cannot be faster where nothing is reused from a cache."""
    spare_bytes = host_memory().available_bytes // 2 // threads >> 20 << 20
    size_bytes = min(max(SWEEP_BYTES[0], spare_bytes), SWEEP_BYTES[1])
    arrays = [np.ones(size_bytes // 4, np.float32) for _ in range(threads)]
    best_s = float("inf")
    with ThreadPoolExecutor(threads, "measure.memory") as pool:
        for _ in range(SWEEPS):
            started = time.perf_counter()
            list(pool.map(read_memory, arrays))
            best_s = min(best_s, time.perf_counter() - started)
    return int(threads * size_bytes / best_s / 1e6)


def _run(
    model: OpenModel, prompts: list[list[int]], gen_tokens: int, sampling: Sampling | None = None
) -> tuple[float, float, int]:
    """Return the seconds of prefill and of decode, and bytes of the KV cache. Several prompts are
    prefilled first, and then decoded together from the prefix cache."""

    def request_for(prompt: list[int], tokens: int, cache: bool) -> Request:
        sampler = Sampler(sampling)
        return Request(
            "bench", prompt, tokens, TokenCollector(), sampler=sampler, cache_prompt=cache
        )

    if len(prompts) == 1:
        request = request_for(prompts[0], gen_tokens + 1, False)
        cache_bytes = finish(model, request)
        return request.stats.prefill_s, request.stats.decode_s, cache_bytes
    model.kv.flush()
    times = [time.perf_counter()]
    for tokens in 1, gen_tokens:
        cache_bytes = finish(model, *(request_for(each, tokens, True) for each in prompts))
        times.append(time.perf_counter())
    return times[1] - times[0], times[2] - times[1], cache_bytes


def run_share(
    model: OpenModel, prompts: list[list[int]], gen_tokens: int, devices: int
) -> tuple[float, float, int]:
    """Measure as `_run` does, for one of `devices` equal ranks, whose all-reduces have no peers."""
    layers, length = range(model.manifest.shape.layers), len(prompts[0])
    lots = len(layers) * model.manifest.shape.experts
    nodes, ends = [NodeId(f"{n:016x}") for n in range(devices)], borders(lots, [1] * devices)
    blocks = tuple(Block(n, 0, len(layers), *e) for n, e in zip(nodes, pairwise(ends), strict=True))
    ranks = tuple(RankInfo(node, 1, ("", 0), to_bytes(model.experts.held.bits)) for node in nodes)
    rank = Rank(model.local, layers, Mesh(model.runner, GroupPlan(0, 0, ranks, blocks)), False)
    rank.open(Opening([(number, []) for number in range(len(prompts))], model.scheduler.kv_bits))
    row_bytes = table.token_bytes if (table := model.manifest.ngram_table) else 0

    def forward(segments: list[Segment]) -> Rows:
        """A rank gets the n-gram table's rows from its leader, so any will do."""
        ngrams = bytes(row_bytes * sum(len(segment.keys) for segment in segments))
        return rank.forward(Batch(segments, ngrams=ngrams), None, Usage())

    started, last = time.perf_counter(), [prompt[-1] for prompt in prompts]
    for number, prompt in enumerate(prompts):
        for at in range(0, length, CHUNK_TOKENS):
            chunk = Segment(number, at, prompt[at : at + CHUNK_TOKENS], at + CHUNK_TOKENS >= length)
            forward([chunk])
    prefilled = time.perf_counter()
    for at in range(length, length + gen_tokens):
        segments = [Segment(number, at, [token], 1) for number, token in enumerate(last)]
        last = forward(segments).argmax(1).tolist()
    found = prefilled - started, time.perf_counter() - prefilled, model.kv.bytes
    rank.close()
    model.kv.flush()
    return found


def logits_of(model: OpenModel, tokens: Sequence[int], rows: Sequence[int]) -> NDArray[np.float32]:
    """Return the logits (len(rows), V) of a fresh pass over `tokens`."""
    found = dict(_scored(model, tokens, min(rows)))
    return np.array([found[row] for row in rows])


def perplexity(
    model: OpenModel,
    tokens: Sequence[int],
    context: int,
    chunks: int,
    progress: Callable[[int, float], None],
) -> tuple[float, float, int]:
    """Return (perplexity, standard error, tokens scored), as llama.cpp's llama-perplexity does.

    The text is cut into windows of `context` tokens. In each, the tokens of the second half but
    the first are scored, given everything before them in the window. `progress(chunk, so_far)`.
    Raises BadRequest when the text is shorter than the chunks asked for.
    """
    losses: list[float] = []
    for chunk, window in enumerate(_windows(tokens, context, chunks)):
        for row, logits in _scored(model, window[:-1], context // 2):
            losses.append(-float(_log_softmax(logits)[window[row + 1]]))
        progress(chunk + 1, float(np.exp(np.mean(losses))))
    mean, deviation = np.mean(losses), np.std(losses, ddof=1) / np.sqrt(len(losses))
    return float(np.exp(mean)), float(np.exp(mean) * deviation), len(losses)


@dataclass(frozen=True, slots=True)
class Comparison:
    """Says how far a model's predictions are from a reference's."""

    kl: float
    """This is the mean Kullback-Leibler divergence from the reference, nats per token."""
    kl_error: float
    """This is the standard error of `kl`."""
    top1_agreement: float
    """For this share of the tokens, both models think the same one most likely."""
    perplexity: float
    reference_perplexity: float
    tokens_scored: int


def compare(
    model: OpenModel,
    reference: OpenModel,
    tokens: Sequence[int],
    context: int,
    chunks: int,
    progress: Callable[[int, float], None],
    prune: Callable[[Sequence[int]], Pruning | None] = lambda _prompt: None,
) -> Comparison:
    """Run both over the same windows and tokens that `perplexity` scores. For `model`, the tokens
    before those are a prompt, to which `prune` applies.

    Raises BadRequest when the text is shorter than the chunks asked for.
    """
    found: list[tuple[float, bool, float, float]] = []
    for chunk, window in enumerate(_windows(tokens, context, chunks)):
        first = context // 2
        rows = _scored(model, window[:-1], first, prune(window[: first + 1]))
        both = zip(rows, _scored(reference, window[:-1], first), strict=True)
        for (row, logits), (_, wanted) in both:
            ours, exact, token = _log_softmax(logits), _log_softmax(wanted), window[row + 1]
            kl = float(np.sum(np.exp(exact) * (exact - ours)))
            same = bool(ours.argmax() == exact.argmax())
            found.append((kl, same, -float(ours[token]), -float(exact[token])))
        progress(chunk + 1, float(np.mean([kl for kl, *_ in found])))
    columns = np.array(found, np.float64)
    means = columns.mean(axis=0)
    return Comparison(
        kl=float(means[0]),
        kl_error=float(columns[:, 0].std(ddof=1) / np.sqrt(len(found))),
        top1_agreement=float(means[1]),
        perplexity=float(np.exp(means[2])),
        reference_perplexity=float(np.exp(means[3])),
        tokens_scored=len(found),
    )


def _windows(tokens: Sequence[int], context: int, chunks: int) -> list[Sequence[int]]:
    if len(tokens) < context * chunks or chunks < 1 or context < 4:
        raise BadRequest(
            f"The text has {len(tokens)} tokens, {chunks} chunks of {context} were asked for: "
            "ask for fewer, or give a longer text."
        )
    return [tokens[chunk * context : (chunk + 1) * context] for chunk in range(chunks)]


def _scored(
    model: OpenModel, tokens: Sequence[int], first: int, pruning: Pruning | None = None
) -> Iterator[tuple[int, NDArray[np.float32]]]:
    """Yield (row, its logits (V,)) from row `first` on, a chunk in memory at a time."""
    chunks: list[Rows] = []
    request = Scoring("eval", [*tokens], 0, TokenCollector(), take=chunks.append, first=first)
    request.pruning = pruning
    model.scheduler.submit(request)
    while model.scheduler.active:
        model.scheduler.turn()
        while chunks:
            rows = chunks.pop()
            yield from enumerate(rows, first)
            first += len(rows)


def _log_softmax(logits: NDArray[np.float32]) -> NDArray[np.float64]:
    wide = logits.astype(np.float64)
    wide -= wide.max()
    wide -= np.log(np.exp(wide).sum())
    return wide
