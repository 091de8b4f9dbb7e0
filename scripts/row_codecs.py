"""What rows weigh on the wire and what that costs: the engine on SmolLM2 and a given text.

In step, two devices hold half of every layer each. Along spans, two of three are elsewhere, behind
links that are believed to be slow. Each window of 256 tokens is one prompt. Bytes are those of
reading it; KL and top-1 are of the predictions after each of its tokens, against one device. This
model has no router, so nothing is pruned.
"""

import argparse
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import numpy as np

from coeld.common.compression.rows import LinkSpeed
from coeld.common.store.store import Store, default_store
from coeld.engine.bench.measure import Silent, finish
from coeld.engine.distributed.connection import Connection
from coeld.engine.model.graphs import use_threads
from coeld.engine.open_model import OpenModel
from coeld.engine.request import Request, Scoring
from tests.harness.layouts import Span
from tests.harness.span_devices import DEADLINE_S, A, B, C, Device, table

TEXT = Path(__file__).resolve().parent.parent / "tests" / "golden" / "text.txt"
MODEL, WINDOW = "smollm2-135m-instruct", 256
SLOW = LinkSpeed(0.02, 1e6)
WAYS = "in step", "spans"


class Figures(NamedTuple):
    bits: float
    """For a value on the wire."""
    fused_rows: float
    kl_estimate: float
    kl: float
    top1: float


@contextmanager
def shared_out(store: Store, way: str) -> Iterator[OpenModel]:
    """At the device that is asked."""
    manifest = store.manifest(MODEL)
    lots, shape, route = manifest.demand().lots(), manifest.shape, []
    if way == "spans":
        ends = [third * shape.layers // 3 for third in range(4)]
        route = list(map(Span, (A, B, C), ends, ends[1:]))
        shares = [[lot for lot in lots if lot.layer in span.layers] for span in route]
    else:
        shares = [[lot for lot in lots if 2 * lot.expert // shape.experts == n] for n in (0, 1)]
    with ExitStack() as stack, patch.object(Connection, "link", lambda _self: SLOW):
        devices = []
        for node, held in zip((A, B, C), shares, strict=False):
            made = Device(manifest, store, node, held, call_deadline_s=DEADLINE_S)
            devices.append(stack.enter_context(closing(made)))
        for each in devices:
            each.follow(table(devices, route))
            devices[0].peers.links[each.node] = SLOW
        yield devices[0].model


def predictions(model: OpenModel, tokens: Sequence[int], budget: float = 0.0):
    """Logarithms of probabilities after every token, and the request that has computed them."""
    found = []
    finish(model, request := Scoring("r", tokens, 0, Silent(), kl_budget=budget, take=found.append))
    logits = np.concatenate(found)
    logits -= logits.max(-1, keepdims=True)
    return logits - np.log(np.exp(logits).sum(-1, keepdims=True)), request


def measured(model: OpenModel, tokens: Sequence[int], exact: np.ndarray, budget: float) -> Figures:
    """The window is read twice: the logits of all tokens are no part of what a prompt weighs."""
    finish(model, prompt := Request("r", tokens, 1, Silent(), kl_budget=budget))
    found, scoring = predictions(model, tokens, budget)
    weighed, judged = prompt.prefill_usage, scoring.prefill_usage
    kl = (np.exp(exact) * (exact - found)).sum(-1, dtype=np.float64).mean()
    top1 = (found.argmax(-1) == exact.argmax(-1)).mean()
    bits = 8 * (weighed.sent_bytes + weighed.received_bytes) / weighed.values
    return Figures(bits, judged.fused_rows, judged.kl_sum / len(tokens), float(kl), float(top1))


def undisturbed(store: Store, text: Path, count: int) -> list[tuple[list[int], np.ndarray]]:
    """The first windows of a text, each with the predictions of one device."""
    alone = OpenModel(store.manifest(MODEL), store)
    alone.hold_everything()
    tokens = alone.text.encode(text.read_text("utf-8"))[: count * WINDOW]
    windows = (tokens[at : at + WINDOW] for at in range(0, len(tokens), WINDOW))
    return [(window, predictions(alone, window)[0]) for window in windows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, default=TEXT)
    parser.add_argument("--windows", type=int, default=2, help=f"of {WINDOW} tokens")
    parser.add_argument("--budgets", type=float, nargs="+", default=[0, 0.005, 0.01, 0.02])
    arguments, store = parser.parse_args(), Store(default_store())
    use_threads(1)
    windows = undisturbed(store, arguments.text, arguments.windows)
    print("| budget | bits | against fp16 | fused rows | KL estimated | mean KL | top-1 |")
    print("|---|---|---|---|---|---|---|")
    for way in WAYS:
        with shared_out(store, way) as model:
            for budget in arguments.budgets:
                mean = Figures(*np.mean([measured(model, *each, budget) for each in windows], 0))
                print(
                    f"| {budget:g}, {way} | {mean.bits:.2f} | {mean.bits / 16:.1%} | "
                    f"{mean.fused_rows:.0f} | {mean.kl_estimate:.4f} | {mean.kl:.4f} | "
                    f"{mean.top1:.1%} |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
