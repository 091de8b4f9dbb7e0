"""What lossy activations weigh on the wire, and their KL divergence from one device's predictions.

The engines run in this process. Ranks hold equal parts of every layer; pipeline stages believe that
their links are slow. Each window of 256 tokens is one prompt.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import numpy as np

from coeld.compression.rows import LinkSpeed
from coeld.engine.core.request import Request, Scoring
from coeld.engine.parallel.transport.connection import Connection
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.store.store import Store
from lab.engines.layouts import Span
from lab.engines.span_devices import DEADLINE_S, A, B, C, D, Device, table

TEXT = Path(__file__).resolve().parents[2] / "tests" / "golden" / "text.txt"
MODEL, WINDOW = "smollm2-135m-instruct", 256
SLOW = LinkSpeed(0.02, 1e6)
WAYS = {"tensor": 2, "pipeline": 3}
"""And how many devices each has by default."""


class Figures(NamedTuple):
    bits: float
    """For a value on the wire."""
    kl_estimate: float
    kl: float
    top1: float


@contextmanager
def shared_out(store: Store, way: str, model: str = MODEL, count: int = 0) -> Iterator[OpenModel]:
    """At the device that is asked."""
    manifest, count = store.manifest(model), count or WAYS[way]
    lots, shape, route = manifest.demand().lots(), manifest.shape, []
    if way == "pipeline":
        ends = [part * shape.layers // count for part in range(count + 1)]
        route = list(map(Span, (A, B, C, D), ends, ends[1:]))
        shares = [[lot for lot in lots if lot.layer in span.layers] for span in route]
    else:
        shares = [[x for x in lots if count * x.expert // shape.experts == n] for n in range(count)]
    with ExitStack() as stack, patch.object(Connection, "link", lambda _self: SLOW):
        devices = []
        for node, held in zip((A, B, C, D), shares, strict=False):
            made = Device(manifest, store, node, held, call_deadline_s=DEADLINE_S)
            devices.append(stack.enter_context(closing(made)))
        for each in devices:
            each.follow(table(devices, route))
            devices[0].peers.links[each.node] = SLOW
        yield devices[0].model


def predictions(model: OpenModel, tokens: Sequence[int], budget: float = 0.0):
    """Logarithms of probabilities after every token, and the request that has computed them."""
    found = []
    finish(
        model,
        request := Scoring("r", tokens, 0, TokenCollector(), kl_budget=budget, take=found.append),
    )
    logits = np.concatenate(found)
    logits -= logits.max(-1, keepdims=True)
    return logits - np.log(np.exp(logits).sum(-1, keepdims=True)), request


def measured(model: OpenModel, tokens: Sequence[int], exact: np.ndarray, budget: float) -> Figures:
    """The window is read twice: the logits of all tokens are no part of what a prompt weighs."""
    finish(model, prompt := Request("r", tokens, 1, TokenCollector(), kl_budget=budget))
    found, scoring = predictions(model, tokens, budget)
    weighed, judged = prompt.stats.prefill_usage, scoring.stats.prefill_usage
    kl = (np.exp(exact) * (exact - found)).sum(-1, dtype=np.float64).mean()
    top1 = (found.argmax(-1) == exact.argmax(-1)).mean()
    bits = 8 * (weighed.sent_bytes + weighed.received_bytes) / weighed.values
    return Figures(bits, judged.kl_sum / len(tokens), float(kl), float(top1))


def undisturbed(
    store: Store, text: Path, count: int, model: str = MODEL
) -> list[tuple[list[int], np.ndarray]]:
    """The first windows of a text, each with the predictions of one device."""
    alone = OpenModel(store.manifest(model), store)
    alone.hold_everything()
    tokens = alone.text.encode(text.read_text("utf-8"))[: count * WINDOW]
    windows = (tokens[at : at + WINDOW] for at in range(0, len(tokens), WINDOW))
    return [(window, predictions(alone, window)[0]) for window in windows]
