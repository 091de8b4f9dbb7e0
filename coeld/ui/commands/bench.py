"""`coeld bench` measures how fast one device runs a model in this process, or the running swarm."""

import argparse
import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final, get_args

from msgspec import to_builtins

from coeld.settings.engine import Backend
from coeld.sizing.shares import GROUP_MAX
from coeld.ui import bench_gpu
from coeld.ui.arguments import add_measuring_options, integer_in_range, store_of, threads_of
from coeld.ui.client import add_socket_options
from coeld.ui.models.names import stored_name
from coeld.ui.render.swarm_summary import offloading
from coeld.units import size_text

if TYPE_CHECKING:
    from coeld.engine.serving.bench.measure import Speed

REPORT_TOKENS: Final = 512
"""Pruning spares the beginning and the end of a prompt, so a short one would show little of it."""


class _Default(int):
    """Tells an option's default from the same number on the command line."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = "Measure this device alone, or the running swarm."
    parser.add_argument("model", nargs="?", help="an installed model; optional with --swarm")
    parser.add_argument("--swarm", action="store_true", help="measure the running swarm")
    parser.add_argument(
        "--report",
        type=Path,
        metavar="FILE",
        help="with --swarm, also measure pruning and the loss of a member, and write a report to "
        "publish: FILE.md and FILE.json",
    )
    parser.add_argument(
        "--kl-budget",
        type=_kl_budget,
        metavar="NATS",
        help="the budget of the report's pruned prompts (default: as configured, or 0.03)",
    )
    add_socket_options(parser)
    parser.add_argument(
        "--prompt-tokens",
        type=integer_in_range(),
        default=_Default(128),
        metavar="N",
        help=f"length of the prompt (default: %(default)s; {REPORT_TOKENS} with --report)",
    )
    parser.add_argument(
        "--gen-tokens",
        type=integer_in_range(),
        default=64,
        metavar="N",
        help="tokens to generate (default: %(default)s)",
    )
    parser.add_argument(
        "--repeats",
        type=integer_in_range(),
        default=5,
        metavar="N",
        help="runs to take the median of (default: %(default)s)",
    )
    parser.add_argument(
        "--share",
        type=_share,
        default=1,
        metavar="1/N",
        help="measure the share of one of N tensor-parallel devices",
    )
    parser.add_argument(
        "--streams", type=integer_in_range(1, 64), default=1, metavar="N", help="requests at once"
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--backend", choices=get_args(Backend), default="native", help="what computes the experts"
    )
    choice.add_argument("--gpu", action="store_true", help="compare the CPU and the GPU")
    add_measuring_options(parser)


def _share(text: str) -> int:
    """Parses "1/4" as 4."""
    one, _, count = text.partition("/")
    if one != "1" or not count.isdecimal() or not 1 <= int(count) <= GROUP_MAX:
        raise argparse.ArgumentTypeError(f"{text!r}: must be 1/N, with N from 1 to {GROUP_MAX}")
    return int(count)


def _kl_budget(text: str) -> float:
    with suppress(ValueError):
        if 0 < float(text) <= 1:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r}: must be above 0 and at most 1, such as 0.03")


def run(arguments: argparse.Namespace) -> None:
    if arguments.report and not arguments.swarm:
        arguments.wrong("--report needs --swarm")
    if arguments.kl_budget and not arguments.report:
        arguments.wrong("--kl-budget needs --swarm and --report")
    if isinstance(arguments.prompt_tokens, _Default):
        arguments.prompt_tokens = (
            REPORT_TOKENS if arguments.report else int(arguments.prompt_tokens)
        )
    if arguments.swarm:
        if (
            arguments.gpu
            or (arguments.share, arguments.streams) != (1, 1)
            or arguments.kv_bits == 8
        ):
            arguments.wrong(
                "--swarm cannot be combined with --gpu, --share, --streams or --kv-bits"
            )
        if arguments.backend != "native":
            arguments.wrong("--swarm uses each device's engine.backend: leave out --backend")
        from coeld.ui import bench_swarm

        bench_swarm.run(arguments)
    elif arguments.model is None:
        arguments.wrong("the following arguments are required: model")
    else:
        arguments.model = stored_name(store_of(arguments), arguments.model)
        if arguments.gpu:
            bench_gpu.run(arguments)
        else:
            _run_alone(arguments)


def _run_alone(arguments: argparse.Namespace) -> None:
    from coeld.engine.serving.bench import measure  # numpy and ONNX Runtime: only when measuring

    speed = measure.bench(
        store_of(arguments),
        arguments.model,
        arguments.prompt_tokens,
        arguments.gen_tokens,
        threads_of(arguments),
        arguments.repeats,
        arguments.share,
        arguments.streams,
        arguments.kv_bits,
        arguments.backend,
    )
    if arguments.json:
        print(json.dumps({"model": arguments.model, **asdict(speed)}, default=to_builtins))
    else:
        print(f"{arguments.model}, {speed.threads} threads, median of {arguments.repeats} runs")
        print(*_lines(speed), sep="\n")


def _lines(speed: "Speed") -> Iterator[str]:
    if speed.backend != "native":
        yield f"  back end {speed.backend}"
    if speed.devices > 1:
        yield (
            f"  one of {speed.devices} devices, without the network time of {speed.exchanges} "
            "exchanges per token"
        )
    if speed.streams > 1:
        yield f"  {speed.streams} requests at once; speeds are totals of all requests"
    yield f"  prefill {speed.prompt_tokens:5} tokens  {speed.prefill_tokens_per_s:8.1f} tok/s"
    yield f"  decode  {speed.gen_tokens:5} tokens  {speed.decode_tokens_per_s:8.1f} tok/s"
    yield (
        f"  reads   {size_text(speed.token_bytes)} per token: {speed.bandwidth_share:.0%} of the "
        f"memory bandwidth of {speed.memory_mb_per_s / 1000:.1f} GB/s"
    )
    weights_bytes = speed.weights_bytes
    if speed.offload:
        weights_bytes -= speed.offload.expert_bytes - speed.offload.in_memory_bytes
        yield f"  disk    {offloading(speed.offload)}"
    yield f"  load    {speed.load_s:.2f} s"
    yield (
        f"  memory  {size_text(speed.resident_bytes)} resident, including "
        f"{size_text(weights_bytes)} weights and {size_text(speed.kv_bytes)} KV cache"
    )
    for part in speed.parts:
        yield f"          {part.name}: {part.blobs} x {size_text(part.bytes / part.blobs)}"
