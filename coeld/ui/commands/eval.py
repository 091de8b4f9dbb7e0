"""`coeld eval` measures the quality of an imported model on a text."""

import argparse
import json
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final, get_args

from coeld.errors import BadRequest, ConfigError
from coeld.host.places import places
from coeld.settings.config import Config, load
from coeld.settings.engine import Backend
from coeld.settings.text_files import read_text, with_line_feeds
from coeld.ui.arguments import add_measuring_options, integer_in_range, store_of, threads_of
from coeld.ui.models.names import stored_name

TOKEN_BYTES: Final = 64
"""This much text is read for each token. That covers long tokens; the average has four bytes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    kinds = parser.add_subparsers(required=True, metavar="WHAT")
    perplexity = kinds.add_parser("perplexity", help="measure perplexity, as llama-perplexity does")
    perplexity.set_defaults(run=run_perplexity)
    kl = kinds.add_parser("kl", help="measure the KL divergence from a reference model")
    for kind in perplexity, kl:
        kind.add_argument("model", help="an installed model")
    kl.add_argument("reference", help="the same model with more bits, ideally 32")
    kl.add_argument(
        "--narrow",
        type=integer_in_range(1, 100),
        default=0,
        metavar="PERCENT",
        help="share of layers to requantize, as devices short of memory do (default: 0)",
    )
    kl.add_argument(
        "--kl-budget",
        type=_kl_budget,
        metavar="NATS",
        help="prune the first half of each chunk within this budget, such as 0.03; not the "
        "reference's (default: as configured)",
    )
    kl.add_argument("--config", type=Path, metavar="FILE", help="the daemon's agent.toml")
    choice = kl.add_mutually_exclusive_group()
    choice.add_argument(
        "--backend",
        choices=get_args(Backend),
        default="native",
        help="what computes the model's experts; not the reference's",
    )
    choice.add_argument(
        "--gpu",
        type=integer_in_range(),
        nargs="?",
        const=True,
        metavar="LAYERS",
        help="compute the model on the GPU, or only its first LAYERS; not the reference",
    )
    kl.set_defaults(run=run_kl)
    for kind in perplexity, kl:
        kind.add_argument("file", type=Path, help="a text, UTF-8")
        kind.add_argument(
            "--context",
            type=integer_in_range(),
            default=512,
            metavar="TOKENS",
            help="length of a chunk (default: %(default)s)",
        )
        kind.add_argument(
            "--chunks",
            type=integer_in_range(),
            default=24,
            metavar="N",
            help="chunks of the text to score (default: %(default)s)",
        )
        add_measuring_options(kind)
        kind.set_defaults(kv_bits=16)  # so that the weights alone are compared


def _kl_budget(text: str) -> float:
    with suppress(ValueError):
        if 0 <= (budget := float(text)) <= 1:
            return budget
    raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to 1")


def run_perplexity(arguments: argparse.Namespace) -> None:
    from coeld.engine.serving.bench import measure  # numpy and ONNX Runtime: only when measuring

    text = _text(arguments)
    store = store_of(arguments)
    manifest = store.manifest(stored_name(store, arguments.model))
    if arguments.context > manifest.shape.context_max:
        raise BadRequest(f"--context: the model was trained for {manifest.shape.context_max}.")
    model = measure.open_local(store, manifest, threads_of(arguments), arguments.kv_bits)
    started = time.monotonic()
    tokens = model.text.encode(text)
    value, error, scored = measure.perplexity(model, tokens, *_windows(arguments))
    result = {
        "model": arguments.model,
        "perplexity": round(value, 4),
        "standard_error": round(error, 4),
        "context": arguments.context,
        "chunks": arguments.chunks,
        "tokens_scored": scored,
        "seconds": round(time.monotonic() - started, 1),
    }
    if arguments.json:
        print(json.dumps(result))
    else:
        print(f"perplexity {value:.4f} ± {error:.4f} over {scored} tokens, {result['seconds']} s")


def run_kl(arguments: argparse.Namespace) -> None:
    from coeld.engine.serving.bench import gpu, measure
    from coeld.engine.serving.bench.pruned import PromptPruning

    text = _text(arguments)
    store = store_of(arguments)
    names = stored_name(store, arguments.model), stored_name(store, arguments.reference)
    model, reference = measure.open_two(
        store,
        names,
        threads_of(arguments),
        arguments.context,
        arguments.narrow,
        arguments.kv_bits,
        arguments.backend,
    )
    tokens, config = model.text.encode(text), _config(arguments)
    budget = config.engine.kl_budget if arguments.kl_budget is None else arguments.kl_budget
    pruning = PromptPruning(model, budget, places(config).state_dir / "pruning", _search_progress())
    with closing(model.gpu):
        if arguments.gpu:
            gpu.force_gpu(model, None if arguments.gpu is True else arguments.gpu)
        found = measure.compare(model, reference, tokens, *_windows(arguments), pruning.of)
        if arguments.gpu:
            gpu.require_gpu(model)
    if arguments.json:
        named = {"model": names[0], "reference": names[1], "narrow_percent": arguments.narrow}
        named |= {"kl_budget": budget, "unpruned_reason": pruning.unpruned_reason or None}
        print(json.dumps(named | asdict(found)))
    else:
        print(
            f"KL {found.kl:.5f} ± {found.kl_error:.5f} nats per token, top-1 agreement "
            f"{100 * found.top1_agreement:.2f} %, perplexity {found.perplexity:.3f} against "
            f"{found.reference_perplexity:.3f}, over {found.tokens_scored} tokens"
        )
        if pruning.unpruned_reason:
            print(f"Nothing was pruned with a KL budget of {budget:g}: {pruning.unpruned_reason}.")
        elif budget:
            print(f"The first half of each chunk was pruned with a KL budget of {budget:g}.")


def _config(arguments: argparse.Namespace) -> Config:
    try:
        return load(arguments.config)
    except ConfigError:  # `store_of` has reported it
        return Config()


def _search_progress() -> Callable[[int], None]:
    """Returns a callback that prints every tenth percent of a search for pruning schedules."""
    shown = -1

    def show(percent: int) -> None:
        nonlocal shown
        if percent // 10 != shown:
            shown = percent // 10
            print(f"measuring the model's pruning schedules: {percent} %", file=sys.stderr)

    return show


def _text(arguments: argparse.Namespace) -> str:
    """Reads as much of the file as the windows can need. Raises ConfigError."""
    bytes_max = TOKEN_BYTES * arguments.context * arguments.chunks
    return with_line_feeds(read_text(arguments.file, bytes_max))


def _windows(arguments: argparse.Namespace) -> tuple[int, int, Callable[[int, float], None]]:
    """Returns the length and number of the windows, and a callback to run after each."""

    def show(chunk: int, so_far: float) -> None:
        if not arguments.json:
            print(f"[{chunk}] {so_far:.4f}", file=sys.stderr, flush=True)

    return arguments.context, arguments.chunks, show
