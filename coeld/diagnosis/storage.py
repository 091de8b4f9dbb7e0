"""Gives the verdicts on disks, damaged files and weights that cannot be loaded. No I/O."""

import math
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from coeld.diagnosis.advice import as_sentence
from coeld.diagnosis.devices import name_or_id, names_text, present
from coeld.settings.device import DeviceSettings
from coeld.wire.status import DaemonStatus, State, Verdict
from coeld.wire.status_host import DamageStatus
from coeld.wire.status_node import MemberStatus

DAMAGED: Final = "is missing or damaged"
"""The store says this of a file that it cannot use."""
UNFETCHED: Final = "could not be fetched"
"""A download that has failed says this of its files."""
READ_ONLY: Final = (
    "Linux does that to a card or disk that fails. Nothing can be saved or repaired on it: copy "
    "what you need and replace it, or mount it for writing."
)
FIRST_MODEL: Final = "granite-3.1-1b-a400m"


def storage_faults(status: DaemonStatus) -> Iterator[Verdict]:
    """Yield the read-only disks of all devices, and the files that they cannot repair."""
    if read_only := [one for one in present(status) if one.read_only]:
        summary = f"The card or disk of {names_text(read_only)} is read-only."
        if status.sensors.disk.blocked and read_only == [status.node.this_device]:
            advice = f"{READ_ONLY} If the store was moved, let the service write there:"
            yield Verdict("degraded", summary, advice, "sudo coeld service install")
        yield Verdict("degraded", summary, READ_ONLY)
    for damage in status.storage.damaged:
        yield damaged_file("degraded", damage)
    for one in present(status):
        if one.damaged_file and one.node != status.node.me:
            summary = f"{one.damaged_file} on {name_or_id(one)} is damaged."
            yield Verdict("degraded", summary, "Run `coeld doctor` there.")


def full_disk(status: DaemonStatus, devices: Sequence[MemberStatus]) -> Verdict:
    where = f"in {status.storage.full}" if status.storage.full else "there"
    advice = (
        f"Too little is free {where} to store more weights or cached prompts. Delete files or a "
        "model (`coeld model rm NAME`)"
    )
    if status.storage.full and status.storage.reserve_bytes > DeviceSettings().disk_reserve_bytes:
        advice += ", or lower device.disk_free_mb in agent.toml"
    return Verdict("degraded", f"The card or disk of {names_text(devices)} is full.", f"{advice}.")


def unstored_fallbacks(status: DaemonStatus) -> Iterator[Verdict]:
    for alias in status.fallbacks:
        for model, missing_bytes in alias.not_stored.items():
            yield Verdict(
                "degraded",
                f"This device has no disk space for {model}, the fallback of {alias.shown_name}.",
                f"If the devices that store {model} go away, it cannot take over. Free "
                f"{math.ceil(missing_bytes / 1e6):,} MB here, or choose a smaller fallback.",
            )


def damaged_file(state: State, damage: DamageStatus) -> Verdict:
    return Verdict(state, f"{damage.path} on this device is damaged.", damage.advice)


def load_failure(status: DaemonStatus, state: State, error: str) -> Verdict:
    summary = "Some weights cannot be loaded on this device."
    if DAMAGED in error or (UNFETCHED in error and _has_only_copy(status)):
        return Verdict(state, summary, *repair_advice(status, error))
    return Verdict(state, summary, f"{as_sentence(error)} Check all files:", "coeld doctor --fix")


def repair_advice(status: DaemonStatus, error: str) -> tuple[str, str]:
    """Return the advice and the command for damaged weights."""
    cause = "Some of the model's files are missing or damaged"
    if path := re.search(r"(?:blob|such as) (.+?[0-9a-f]{64})", error):
        cause += f", such as {path[1]}"
    if _has_only_copy(status):
        advice = f"{cause}, and no running device has a copy. Repeat its installation:"
        return advice, add_command(status, status.model_name)
    return f"{cause}, and are being fetched again. If this lasts, run:", "coeld doctor --fix"


def _has_only_copy(status: DaemonStatus) -> bool:
    name, me = status.model_name, status.node.me
    return any(one.name == name and one.devices == [me] for one in status.models)


def add_command(status: DaemonStatus, name: str) -> str:
    """SOURCE stands for a file or repository that the daemon does not know."""
    source = status.agent.model_source if name else FIRST_MODEL
    words = [source] if source else ["SOURCE", "--name", name]
    return shlex.join(["coeld", "model", "add", *words, "--store", status.agent.store_dir])
