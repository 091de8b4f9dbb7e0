"""Measures the pruning schedules of catalogue models, with the search that a daemon runs, and
writes them to coeld/engine/serving/pruning/schedules.toml. Missing models are installed first.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

from coeld.engine.model.threads import use_threads
from coeld.engine.serving.bench.measure import finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning import shipped
from coeld.engine.serving.pruning.search import METHOD, ScheduleSearch
from coeld.engine.serving.pruning.shipped import ShippedSchedules
from coeld.importing.sources.catalogue import catalogue
from coeld.store.store import Store, default_store
from coeld.wire.pruning import Schedules
from lab.daemons import driver

HEADER = """\
# Written by scripts/schedules. A schedule is a KL budget, the experts of each layer but the last,
# the threshold of attention, and for each of those layers the percentages that leave its two
# batches and its rounding (coeld/wire/pruning.py).
"""
GRANITE_4_BITS = f"{driver.GRANITE}-4bit"


def models() -> dict[str, tuple[str, list[str]]]:
    """Map the name of each model to its source, and to the arguments of `coeld model add`."""
    found = {e.name: (e.source, [e.name]) for e in catalogue() if e.tested and e.kind == "chat"}
    arguments = [driver.GRANITE, "--bits", "4", "--name", GRANITE_4_BITS]
    return found | {GRANITE_4_BITS: (found[driver.GRANITE][0], arguments)}


def search(model: OpenModel) -> Schedules:
    """Measure the experts, if the model has any, and then attention."""
    manifest, known = model.manifest, ()
    while not known or known[0].page_percent is None:
        running = ScheduleSearch(model, manifest.shape.context_max, known)
        while request := running.next_request():
            finish(model, request)
            print(f"\r{manifest.name}: {running.percent} % ", end="", file=sys.stderr, flush=True)
        known = running.schedules
        print(file=sys.stderr)
    return known


def table(name: str, entry: ShippedSchedules) -> str:
    bits = ", ".join(f"{part} = {widths}" for part, widths in entry.bits.items())
    rows = "".join(f"    {json.dumps(schedule)},\n" for schedule in entry.schedules)
    return (
        f'["{name}"]\nsource = "{entry.source}"\nbits = {{ {bits} }}\nmethod = {entry.method}\n'
        f"schedules = [\n{rows}]\n"
    )


def main() -> None:
    sources = models()
    parser = argparse.ArgumentParser(prog="scripts/schedules", description=__doc__)
    parser.add_argument("models", nargs="*", help=f"default: {', '.join(sources)}")
    parser.add_argument("--threads", type=int, default=1)
    options, store = parser.parse_args(), Store(default_store())
    if unknown := [name for name in options.models if name not in sources]:
        parser.error(f"{unknown[0]} is not one of {', '.join(sources)}")
    use_threads(options.threads)
    for name in options.models or sources:
        source, arguments = sources[name]
        if name not in store.names():
            subprocess.run([driver.COELD, "model", "add", *arguments], check=True)
        if (manifest := store.manifest(name)).source != source:
            sys.exit(f"{name} is not from {source}: set COELD_STORE to an empty folder.")
        (model := OpenModel(manifest, store)).hold_everything()
        bits = shipped.weight_bits(manifest)
        entry = ShippedSchedules(manifest.source, bits, METHOD, search(model))
        entries = sorted((shipped.read_shipped() | {name: entry}).items())
        Path(str(shipped.FILE)).write_text("\n".join([HEADER, *(table(*e) for e in entries)]))


if __name__ == "__main__":
    main()
