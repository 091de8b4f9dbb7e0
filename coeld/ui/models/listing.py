"""`coeld model list` shows installed, unfinished and catalogue models, with fit and speed."""

import argparse
import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from coeld.agent.shared_state.alias_file import read_aliases
from coeld.errors import CoeldError, ModelError
from coeld.host.daemon_client import get_status
from coeld.host.memory import read_memory
from coeld.importing.sources.catalogue import CatalogueEntry, catalogue
from coeld.planning.encoder_fit import encoder_fit, free_here, free_in_swarm
from coeld.planning.fit import catalogue_demand, devices_needed, encoder_memory, named_fit
from coeld.planning.fleet import DEVICES_MAX
from coeld.planning.forecast import LONG_PROMPT_TOKENS, Workload
from coeld.settings.config import Config, load
from coeld.sizing.facts import ModelDemand
from coeld.store.damage import missing_files
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.staging import unfinished
from coeld.store.store import Store
from coeld.swarm.table.aliases import targets
from coeld.ui.arguments import store_option
from coeld.ui.client import socket_of
from coeld.ui.models.conflicts import describe, kept_models
from coeld.ui.models.fitting import hardware
from coeld.ui.render.columns import COLUMNS, GAP, padded, wrapped
from coeld.ui.render.plan_summary import FEWER_BITS, file_text
from coeld.units import duration_text, size_text
from coeld.wire.demand import Alias
from coeld.wire.status import DaemonStatus, FallbackStatus

Row = dict[str, Any]
Predict = Callable[[str, ModelDemand | int], Row]
"""Predicts the fit of a named chat model, or of the bytes that an embedding model needs."""

STATUS_S: Final = 5.0
LEGEND: Final = f"""\
devices: how many devices like this one hold the whole model in memory.
from disk: the model runs, but reads some experts from disk, which is slower.
short: the memory budgets (memory.budget_mb) are too small by this much.
  For embeddings and reranking, the free memory counts instead.
tok/s: decode speed after a short prompt; `coeld status` shows the measured one.
prefill: time until the first token, for a new prompt of {LONG_PROMPT_TOKENS:,} tokens.
* untested with its trained weights; only generated weights have been run."""


def list_models(store: Store, args: argparse.Namespace) -> None:
    config, status = Config(), None
    with suppress(CoeldError):
        config = load(args.config)
        status = get_status(socket_of(args), STATUS_S)
    predict, kinds = _predictor(store, config, status), (store, Encoders(store))
    installed = [_installed(store, kept, name, predict) for kept in kinds for name in kept.names()]
    names = {row["name"] for row in installed}
    swarm_models = status.models if status else []
    in_swarm = {model.name for model in swarm_models}
    stored = {alias.name: alias for alias in read_aliases(store)}
    aliases = targets(stored.values(), names | in_swarm)
    chosen = {each.name: each for each in status.fallbacks} if status else {}
    defaults = {
        n: a.defaults.given()
        for n, a in stored.items()
        if a.defaults.given() and (names | in_swarm).intersection(a.targets)
    }
    entries = sorted(catalogue(), key=lambda entry: (entry.kind, entry.installed_bytes))
    listing: dict[str, list[Row]] = {
        "installed": installed,
        "unfinished": [{"name": name, "bytes": size} for name, size in unfinished(store).items()],
        "available": [_available(entry, predict) for entry in entries if entry.name not in names],
        "aliases": [_alias(stored[name], chosen.get(name)) for name in aliases],
        "defaults": [{"name": name, **given} for name, given in defaults.items()],
        "conflicts": [{"name": n, "kept_as": k} for k, n in kept_models(store, status).items()],
    }
    if args.json:
        print(json.dumps(listing, indent=1))
        return
    shared = {model.name for model in swarm_models if len(model.devices) > 1}
    _print_installed(store, listing["installed"], shared)
    for alias in map(stored.__getitem__, aliases):
        _print_item(f"{alias.label or alias.name}  alias of {', else '.join(alias.targets)}")
        if alias.name in chosen:
            _print_item(chosen[alias.name].sentence())
    for name, given in defaults.items():
        _print_item(f"{stored[name].label or name}  has defaults: {', '.join(given)}")
    for conflict in listing["conflicts"]:
        print(f"\nname conflict: {describe(conflict['kept_as'], conflict['name'])}.")
    _print_unfinished(listing["unfinished"], store_option(args, store))
    _print_available(listing["available"])
    _print_smaller([*installed, *listing["available"]])


def _alias(alias: Alias, chosen: FallbackStatus | None) -> Row:
    row: Row = {"name": alias.name, "model": alias.target}
    if alias.defaults.fallbacks:
        row["fallbacks"] = alias.defaults.fallbacks
    return row | {"answering": chosen.answering, "reason": chosen.reason} if chosen else row


def _predictor(store: Store, config: Config, status: DaemonStatus | None) -> Predict:
    device, swarm, requantize = hardware(config, status)
    sizes = encoder_memory(store)
    here_bytes = free_here(status, sizes) if status else read_memory().available_bytes
    swarm_bytes = free_in_swarm(status, sizes) if status else here_bytes

    def predict(name: str, demand: ModelDemand | int) -> Row:
        if isinstance(demand, int):
            return {
                "device": encoder_fit(demand, here_bytes),
                "swarm": encoder_fit(demand, swarm_bytes) if swarm else None,
                "devices_needed": 1,
            }
        return {
            "device": named_fit(name, demand, [device], requantize),
            "swarm": named_fit(name, demand, swarm, requantize) if swarm else None,
            "devices_needed": devices_needed(demand, device, Workload().context_tokens),
        }

    return predict


def _installed(store: Store, shelf: Store | Encoders, name: str, predict: Predict) -> Row:
    """A damaged model is listed with its error, so that it can be removed."""
    try:
        manifest = shelf.manifest(name)
    except ModelError as exc:
        return {"name": name, "error": str(exc)}
    if isinstance(manifest, EncoderManifest):
        keys = "hash", "version", "bytes", "layers", "dimensions", "source", "licence"
        row = {"name": name, "kind": manifest.kind, "experts": 0}
        row["context_tokens"] = manifest.tokens_max
        row["missing_files"] = missing_files(store, manifest)
        row |= {key: getattr(manifest, key) for key in keys}
        row["memory_bytes"] = manifest.memory_bytes
        return row | predict(name, manifest.memory_bytes)
    return {
        "name": name,
        "hash": manifest.hash,
        "version": manifest.version,
        "bytes": sum(ref.bytes for ref in manifest.blobs()),
        "layers": manifest.shape.layers,
        "experts": manifest.shape.routed,
        "context_tokens": manifest.shape.context_max,
        "source": manifest.source,
        "licence": manifest.licence,
        "missing_files": missing_files(store, manifest),
    } | predict(name, manifest.demand())


def _available(entry: CatalogueEntry, predict: Predict) -> Row:
    keys = "name", "description", "licence", "source", "download_bytes", "installed_bytes"
    row = {key: getattr(entry, key) for key in keys} | {"tested": entry.tested}
    row["download_bytes"] = entry.total_download_bytes
    row["installed_bytes"] += entry.vision_bytes
    if entry.kind != "chat":
        row |= {"kind": entry.kind, "memory_bytes": entry.memory_bytes}
        return row | predict(entry.name, entry.memory_bytes)
    return row | predict(entry.name, catalogue_demand(entry))


def _layers(store: Store, name: str) -> str:
    """A dense model has no experts to speak of: every token uses all parts of a layer."""
    manifest = store.manifest(name)
    shape, table = manifest.shape, manifest.ngram_table
    experts = "" if shape.top_k == shape.experts else f" of {shape.routed} experts"
    on_disk = (
        f" and an embedding table of {size_text(table.bytes)} that stays on disk" if table else ""
    )
    return f"{shape.layers} layers{experts}{on_disk}"


def _print_installed(store: Store, models: list[Row], shared: set[str]) -> None:
    """`shared` names the models that other devices of the running swarm have too."""
    print(f"installed in {store.root}:" if models else f"nothing installed in {store.root}")
    for model in models:
        if "error" in model:
            print(f"  {model['name']}  DAMAGED: {model['error']}")
            continue
        notes = [
            f"this {key}: {_fit_text(model[key])}" for key in ("device", "swarm") if model[key]
        ]
        missing = model["missing_files"]
        if missing and model["name"] in shared and model["experts"]:
            notes.append(f"{missing} of its files are not on this device")
        elif missing:
            notes = [
                f"INCOMPLETE: {missing} of its files are damaged or missing. Unless another device "
                "has them, repair it: run its `coeld model add` again."
            ]
        shape = (
            f"embeddings of {model['dimensions']} dimensions"
            if model.get("kind") == "embedding"
            else model.get("kind") or _layers(store, model["name"])
        )
        _print_item(f"{model['name']}  {size_text(model['bytes'])}, {shape}, {model['licence']}")
        source = re.sub("(@[0-9a-f]{8})[0-9a-f]{32}", r"\1", model["source"])
        for note in (f"from {source}", *_memory_note(model), *notes):
            _print_item(note, 2 * GAP)


def _print_item(text: str, indent: str = GAP) -> None:
    print(*wrapped(text, indent, 2 * GAP), sep="\n")


def _memory_note(model: Row) -> list[str]:
    """An embedding model or a reranker takes much more memory than its file."""
    size = model.get("memory_bytes")
    return [f"needs {size_text(size)} of memory"] if size else []


def _print_unfinished(imports: list[Row], where: str) -> None:
    if imports:
        remove = f"coeld model rm NAME --unfinished{where}"
        print(f"\nunfinished (repeat the command to resume, or: {remove}):")
    for each in imports:
        print(f"  {each['name']}  {size_text(each['bytes'])}")


def _print_available(models: list[Row]) -> None:
    if not models:
        return
    print("\navailable (`coeld run NAME` or `coeld model add NAME`); speeds are predictions:")
    where = "swarm" if models[0]["swarm"] else "device"
    headings = "download", "devices", f"this {where}", "tok/s", "prefill"
    rows = [_figures(model, model[where]) for model in models]
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]

    def print_row(name: str, cells: Sequence[str]) -> None:
        figures = GAP + GAP.join(map(padded, cells, widths, ">><>>"))
        start, room = GAP + name, COLUMNS - len(figures)
        if len(start) > room:
            print(start)
            start = ""
        print((start.ljust(room) + figures).rstrip())

    print_row("name", headings)
    for model, row in zip(models, rows, strict=True):
        print_row(model["name"] + ("" if model["tested"] else " *"), row)
        notes = [model["description"], model["licence"]]
        notes += _memory_note(model) or [f"installed size {size_text(model['installed_bytes'])}"]
        if where == "swarm":
            notes.append(f"this device alone: {_fit_text(model['device'], briefly=True)}")
        _print_item("; ".join(notes), 2 * GAP)
    print(LEGEND)


def _figures(model: Row, found: Row) -> tuple[str, ...]:
    needed = str(model["devices_needed"] or f">{DEVICES_MAX}")
    if "memory_bytes" in model and not model["device"]["fits"]:
        needed = "-"  # it cannot be divided
    return size_text(model["download_bytes"]), needed, *_fit_cells(found)


def _print_smaller(models: list[Row]) -> None:
    where = "swarm" if any(model.get("swarm") for model in models) else "device"
    files = [model[where]["smaller"] for model in models if model.get(where)]
    if any(files):
        print(f"\nthe largest known files that fit this {where} instead ({FEWER_BITS}):")
    for file in filter(None, files):
        print(f"  {file_text(file)}")


def _fit_cells(found: Row) -> tuple[str, str, str]:
    """Returns how a model fits, its speed and its prefill time. Unknown figures are empty."""
    if found["offloading"]:
        how = "from disk"
    elif found["fits"]:
        how = "partly 4-bit" if found["requantized"] else "fits"
    else:
        how = f"{size_text(found['missing_bytes'])} short"
    speed, wait_s = found["tokens_per_s"], found["long_prompt_s"]
    speed_text = f"{speed:.{1 if speed < 10 else 0}f}" if speed else ""
    return how, speed_text, duration_text(wait_s) if wait_s else ""


def _fit_text(found: Row, briefly: bool = False) -> str:
    how, speed, prefill = _fit_cells(found)
    if not speed:
        return how
    if briefly:
        return f"{speed} tok/s"
    text = f"{how}, {speed} tok/s predicted"
    return f"{text}, {prefill} to read {LONG_PROMPT_TOKENS:,} prompt tokens" if prefill else text
