"""`coeld bench --swarm` prints its measurements, and with --report writes them to two files."""

import os
import sys
from argparse import Namespace
from pathlib import Path
from typing import Final

from msgspec import json

from coeld.errors import ConfigError
from coeld.ui.client import socket_of, wait_for_answers
from coeld.ui.swarm_report.alone import measure_alone
from coeld.ui.swarm_report.figures import SwarmReport
from coeld.ui.swarm_report.markdown import markdown
from coeld.ui.swarm_report.measuring import Measurement, Plan

USUAL_KL_BUDGET: Final = 0.03
"""Pruning is measured with this budget if none is given or configured."""


def run(args: Namespace) -> None:
    files = _files(args.report) if args.report else None
    plan = Plan(
        socket_of(args), args.model or "", args.prompt_tokens, args.gen_tokens, args.repeats
    )
    wait_for_answers(plan.socket, "they would distort the measurement")
    _say("warming up")
    swarm = Measurement(plan)
    # This comes first, because a KL budget may start a search for schedules in the background.
    _say("timing this device alone")
    alone = measure_alone(swarm, args.store, args.threads)
    if files:
        budget = args.kl_budget or swarm.this_device.kl_budget or USUAL_KL_BUDGET
        _say("timing the swarm, with exact and pruned prompts by turns")
        report = swarm.time_swarm(alone, budget)
        _say("measuring what pruning loses")
        swarm.add_quality(report)
        _say("leaving one member out of an answer")
        swarm.add_drill(report)
    else:
        _say("timing the swarm")
        report = swarm.time_swarm(alone)
    print(json.encode(report).decode() if args.json else markdown(report).rstrip(), flush=True)
    if files:
        _write(report, *files)
        _say(f"wrote {files[0]} and {files[1]}. They have no device name, address, path or key.")


def _say(text: str) -> None:
    print(f"coeld: {text}", file=sys.stderr, flush=True)


def _files(named: Path) -> tuple[Path, Path]:
    """Return the paths of the Markdown and the JSON. Raises ConfigError, before minutes of
    measuring are lost."""
    if named.is_dir():
        raise ConfigError(f"{named} is a folder: name a file, such as {named / 'report.md'}.")
    stem = named.with_suffix("") if named.suffix in (".md", ".json") else named
    files = Path(f"{stem}.md"), Path(f"{stem}.json")
    for path in files:
        if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
            raise ConfigError(
                f"cannot write {path}: name a file in a folder that you may write to."
            )
    return files


def _write(report: SwarmReport, text: Path, data: Path) -> None:
    """Raises ConfigError."""
    try:
        text.write_text(markdown(report), "utf-8")
        data.write_bytes(json.format(json.encode(report)) + b"\n")
    except OSError as exc:
        raise ConfigError(f"cannot write {exc.filename or text} ({exc.strerror}).") from exc
