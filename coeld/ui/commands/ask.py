"""`coeld ask` sends one question, and streams its answer to the terminal."""

import argparse
import re
import sys
from base64 import b64encode
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TextIO

from coeld.errors import BadRequest, CoeldError
from coeld.ui.client import WAIT_S, add_socket_options, socket_of, stream_with_retries
from coeld.ui.daemon_lease import leased
from coeld.ui.question import read_question
from coeld.ui.render.answer_stats import stats_lines
from coeld.ui.render.columns import printable
from coeld.ui.render.prefill import showing_prefill
from coeld.ui.render.word_wrap import WordWrapper, terminal_columns
from coeld.ui.schema_file import response_format

IMAGE_BYTES_MAX: Final = 35 << 20
"""An image of this size still fits the body of a request as base64."""
IMAGES_BYTES_MAX: Final = 36 << 20
"""As base64, this much fills the whole body."""
CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Matches the control characters other than tab and line feed."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "text", nargs="*", help="the question; piped text is appended, or replaces a lone -"
    )
    add_asking_options(parser)
    parser.add_argument(
        "--image", type=Path, action="append", default=[], metavar="FILE",
        help="show the model a JPEG, PNG, WebP or GIF file; may be repeated",
    )  # fmt: skip
    parser.add_argument("--raw", action="store_true", help="continue the text, without a template")
    parser.add_argument(
        "--stats", action="store_true", help="print timings, traffic and savings on stderr"
    )


def add_asking_options(parser: argparse.ArgumentParser, model: bool = True) -> None:
    """Adds the options that `ask`, `chat` and `run` share."""
    add_socket_options(parser)
    parser.add_argument("--system", help="the system prompt")
    if model:
        parser.add_argument("--model", help="an installed model other than the default")
    parser.add_argument("--max-tokens", type=int, metavar="N", help="the most tokens to generate")
    parser.add_argument(
        "--temperature",
        type=float,
        metavar="T",
        help="sampling temperature, from 0 (greedy) to 2; default: the model's",
    )
    parser.add_argument(
        "--think",
        action=argparse.BooleanOptionalAction,
        help="turn reasoning on or off; default: the model's",
    )
    parser.add_argument(
        "--reasoning-budget",
        type=int,
        metavar="N",
        help="the most tokens to reason before the answer; -1 sets no limit",
    )
    parser.add_argument(
        "--seed", type=int, metavar="N", help="for repeatable answers; default: a fresh one"
    )
    parser.add_argument(
        "--format",
        type=response_format,
        metavar="json|SCHEMA_FILE",
        help="answer with a JSON object, or with JSON that matches the file's JSON Schema",
    )
    parser.add_argument(
        "--kl-budget",
        type=float,
        metavar="NATS",
        help="KL divergence per token to allow for a faster prefill, such as 0.03; "
        "default: as configured",
    )
    parser.add_argument(
        "--wait",
        type=float,
        default=WAIT_S,
        metavar="S",
        help="seconds to wait for a swarm that is still organising itself, or for a daemon that "
        f"is restarting (default: {WAIT_S:g}, if a daemon is running)",
    )


def sampling(arguments: argparse.Namespace) -> dict[str, Any]:
    names = ("model", "max_tokens", "temperature", "seed", "think")
    chosen = {name: getattr(arguments, name) for name in names}
    chosen["reasoning_budget_tokens"] = arguments.reasoning_budget
    chosen["response_format"] = arguments.format
    if arguments.kl_budget is not None:
        chosen["x_coeld"] = {"kl_budget": arguments.kl_budget}
    return {name: value for name, value in chosen.items() if value is not None}


def run(arguments: argparse.Namespace) -> None:
    if arguments.raw and arguments.think is not None:
        arguments.wrong("--think and --no-think need the chat template, which --raw leaves out")
    if arguments.raw and arguments.reasoning_budget is not None:
        arguments.wrong("--reasoning-budget needs the chat template, which --raw leaves out")
    if arguments.raw and arguments.image:
        arguments.wrong("--image needs the chat template, which --raw leaves out")
    images = _image_parts(arguments.image)
    text = read_question(arguments.text, arguments.raw) or ""
    if not text.strip():
        if not arguments.text:
            arguments.wrong("a question is required")
        raise BadRequest("There is no question.")
    with leased(socket_of(arguments)):
        ask(text, arguments, images)


def _image_parts(paths: list[Path]) -> list[dict[str, Any]]:
    parts, total_bytes = [], 0
    for data in map(_read_image, paths):
        total_bytes += len(data)
        if total_bytes > IMAGES_BYTES_MAX:
            raise BadRequest(
                f"the images are larger than {IMAGES_BYTES_MAX >> 20} MiB together, which is the "
                "limit of a request. Send fewer or smaller ones."
            )
        url = f"data:application/octet-stream;base64,{b64encode(data).decode()}"
        parts.append({"type": "image_url", "image_url": {"url": url}})
    return parts


def _read_image(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(IMAGE_BYTES_MAX + 1)
    except OSError as exc:
        raise BadRequest(f"cannot read {path}: {exc.strerror}.") from exc
    if not 0 < len(data) <= IMAGE_BYTES_MAX:
        raise BadRequest(f"{path} is empty, or larger than {IMAGE_BYTES_MAX >> 20} MiB.")
    return data


def ask(text: str, arguments: argparse.Namespace, images: Sequence[dict[str, Any]] = ()) -> None:
    body = sampling(arguments)
    if arguments.raw:
        url = "/v1/completions"
        body["prompt"] = text
    else:
        url = "/v1/chat/completions"
        system = [{"role": "system", "content": arguments.system}] if arguments.system else []
        content = [*images, {"type": "text", "text": text}] if images else text
        body["messages"] = [*system, {"role": "user", "content": content}]
    chunks = stream_with_retries(arguments, url, body)
    show(chunks, [], arguments.max_tokens, arguments.stats, is_json=bool(arguments.format))


def show(
    chunks: Iterator[dict[str, Any]],
    pieces: list[str],
    max_tokens: int | None,
    stats: bool = False,
    is_json: bool = False,
) -> None:
    """Prints an answer as it arrives and adds it to `pieces`, then prints warnings and
    statistics. Raises CoeldError, also if the answer was cut off where that makes it useless."""
    usage: dict[str, Any] = {}
    reason, thinking = None, False
    answer = WordWrapper(0 if is_json else terminal_columns(sys.stdout))
    thoughts = WordWrapper(terminal_columns(sys.stderr))
    try:
        for chunk in showing_prefill(chunks):
            usage = chunk.get("usage", usage)
            for choice in chunk["choices"]:
                reason = choice["finish_reason"]
                delta = choice.get("delta", {})
                piece = choice.get("text") or delta.get("content") or ""
                thought = _as_text(delta.get("reasoning_content") or "", sys.stderr)
                pieces.append(piece)
                thinking = not piece and (thinking or bool(thought))
                _print_reasoning(thoughts.feed(thought) + (thoughts.end_line() if piece else ""))
                print(answer.feed(_as_text(piece, sys.stdout)), end="", flush=True)
    finally:
        _print_reasoning(thoughts.flush())
        if pieces:
            print(answer.flush(), flush=True)
    if usage.get("x_coeld", {}).get("reasoning_budget_reached"):
        print("coeld: the reasoning was ended at its budget.", file=sys.stderr)
    if usage.get("x_coeld", {}).get("repeats"):
        print("coeld: the answer only repeats itself, and was ended.", file=sys.stderr)
    elif reason == "length" and usage.get("completion_tokens") != max_tokens:
        limit = usage.get("x_coeld", {}).get("context_limit")
        full = f"the context is full: the answer ends here, unfinished. It holds {limit}"
        other = "the answer ends at its default length, unfinished. Raise --max-tokens."
        print(f"coeld: {full if limit else other}", file=sys.stderr)
    if usage and (stats or sys.stderr.isatty()):
        text = "\n".join(stats_lines(usage, stats))
        print(f"\x1b[2m{text}\x1b[0m" if sys.stderr.isatty() else text, file=sys.stderr)
    if reason == "length" and thinking:
        raise CoeldError(
            "the model was still thinking, so there is no answer. Allow more tokens, set "
            "--reasoning-budget, or turn thinking off with --no-think."
        )
    if reason == "length" and is_json:
        raise CoeldError(
            "the answer was cut off, so its JSON is incomplete. Allow more tokens, or limit its "
            "size with maxLength and maxItems in a schema."
        )


def _print_reasoning(text: str) -> None:
    if text and sys.stderr.isatty():
        print(f"\x1b[2m{text}\x1b[0m", end="", file=sys.stderr, flush=True)


def _as_text(text: str, stream: TextIO) -> str:
    """Keep a model's output from controlling the terminal. Files and pipes get it unchanged."""
    if not stream.isatty():
        return text
    return CONTROLS.sub(lambda found: printable(found[0]), text.replace("\r", ""))
