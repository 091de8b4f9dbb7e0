"""Writes the file of `coeld doctor --report`, which its owner may publish.

It is built from the checks, /status, the settings and the log, never from state files. None of
these should hold a secret or a prompt, but the text of an unforeseen error might. So tracebacks and
failed requests lose their messages, and whatever looks like a secret is removed from all of it.
"""

import argparse
import io
import os
import re
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Final

from msgspec import json, structs

from coeld.diagnosis.devices import present
from coeld.errors import CoeldError, ConfigError
from coeld.host.daemon_client import get_status
from coeld.host.processes import without_secrets
from coeld.settings.config import Config, load
from coeld.settings.network import broker_at
from coeld.settings.toml_text import IS_SET, key_fields, without_password
from coeld.ui.client import socket_of
from coeld.ui.commands.status import print_details
from coeld.ui.render.columns import printable
from coeld.ui.render.overview import overview
from coeld.ui.render.swarm_summary import rounded_rtt
from coeld.wire.status import DaemonStatus

WAIT_S: Final = 10.0
LOG_LINES: Final = 300
READ_LINES: Final = 20_000
LOG_BYTES: Final = 4 << 20
"""The report's lines are chosen from this much of the journal, or of a file."""
REMOVED: Final = "[removed]"
SECRET: Final = re.compile(r"coeld-[\w-]{32,}|\b[0-9a-f]{64}\b", re.IGNORECASE)
"""Matches API keys, join tokens and a swarm's key."""
JOURNAL_PREFIX: Final = r"\S+ \S+ [\w.-]+\[\d+\]: "
SAFE_LOG_TEXT: Final = re.compile(
    rf"""(?x) \S+\ \S+\ systemd\[1\]:.*
    | (?:(?-x:{JOURNAL_PREFIX})|[\d-]+\ [\d:]+\ )?
      (?: (?:INFO|WARNING|ERROR|CRITICAL)\ (?:.*?(?:failed\ after|continues\ without)[^:]*
            | (?:[^<]|<(?![A-Za-z_]))*)
        | coeld:\ .*
        | [ |+]* (?: Traceback | File\ ".*",\ line\ \d+.* | [\w.]+(?:Error|Exception)\b
                   | coeld\.errors\.\w+ ) )"""
)
"""Matches the part of a line of the log that cannot quote a request. A message ends before any
<object>, which libraries print with its contents."""


def write_report(arguments: argparse.Namespace, checks: Iterable[str]) -> None:
    """Raises ConfigError if the file cannot be written."""
    sections: dict[str, Iterable[str]] = {"Checks": checks}
    config = Config()
    with suppress(CoeldError):  # the checks say why a section is missing
        config = load(arguments.config)
        sections["Changed settings"] = [*_changed_settings(config)] or ["none"]
        if arguments.socket and not arguments.config:
            sections["Changed settings"] = ["unknown: name the daemon's file with --config"]
    with suppress(CoeldError):
        status = get_status(socket_of(arguments), WAIT_S)
        with redirect_stdout(io.StringIO()) as details:
            print_details(status)
        sections["Status"] = [overview(status, time.time())]
        sections["Members"] = _members(status)
        sections["Layout, speeds and links"] = [details.getvalue().rstrip()]
    sections["Recent log"] = _recent_log(arguments.log)
    parts = [f"# coeld report, {time.strftime('%Y-%m-%d %H:%M %z')}"]
    for title, lines in sections.items():
        body = "\n".join(lines)
        fence = "`" * max(3, 1 + max(map(len, re.findall("`+", body)), default=0))
        parts += ["", f"## {title}", "", fence, body, fence]
    text = _without_secrets("\n".join(parts), config)
    try:
        arguments.report.write_text(text, "utf-8", "backslashreplace")
    except OSError as exc:
        raise ConfigError(
            f"cannot write {arguments.report} ({exc.strerror}): name another file."
        ) from exc


def _changed_settings(config: Config) -> Iterator[str]:
    for name, section in structs.asdict(config).items():
        for key in key_fields(section):
            value = getattr(section, key.name)
            if value != key.default or getattr(section, key.name + IS_SET, False):
                shown = REMOVED if key.name == "token" else json.encode(value).decode()
                yield f"{name}.{key.encode_name} = {shown}"


def _members(status: DaemonStatus) -> Iterator[str]:
    names = {one.node: one.name for one in status.node.members}
    for one in present(status):
        facts = [
            f"coeld {one.coeld_version}",
            f"{one.celsius} °C" if one.celsius else "no temperature",
            f"decodes at {one.kernel_mb_per_s:,} MB/s",
            f"disk {one.disk_mb_per_s:,} MB/s" if one.disk_mb_per_s else "",
            one.gpu_name,
        ]
        yield f"{one.name}: {', '.join(filter(None, facts))}"
        for link in one.links:
            speeds = f"{rounded_rtt(link.rtt_us)}, {link.mb_per_s:,} MB/s"
            yield f"  to {names.get(link.node, link.node)}: {speeds}"


def _recent_log(path: Path | None) -> list[str]:
    how = "For the service's log, use sudo; name any other with --log FILE."
    try:
        lines = _read_log(path).decode(errors="replace").splitlines()
    except (OSError, subprocess.TimeoutExpired) as exc:
        return [f"It cannot be read: {exc}. {how}"]
    safe = [printable(found[0]) for found in map(SAFE_LOG_TEXT.match, lines) if found]
    ranked = sorted(range(len(safe)), key=lambda at: _importance(safe[at]))
    return [safe[at] for at in sorted(ranked[-LOG_LINES:])] or [f"None was found. {how}"]


def _importance(line: str) -> int:
    """Warnings and errors rank above other events, such as new layouts, and those above answers."""
    return 2 if "INFO " not in line else 0 if " answered" in line else 1


def _read_log(path: Path | None) -> bytes:
    if path is None:
        command = ["journalctl", "-u", "coeld", "-q", "-o", "short-iso", "-n", str(READ_LINES)]
        return subprocess.run(
            command, capture_output=True, env=without_secrets(), timeout=WAIT_S, check=False
        ).stdout
    if not path.is_file():
        raise OSError(f"{path} is not a file")
    with path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - LOG_BYTES))
        return file.read(LOG_BYTES)


def _without_secrets(text: str, config: Config) -> str:
    text = "".join(f"{without_password(line).rstrip()}\n" for line in text.split("\n"))
    passwords = (broker_at(url).password for url in config.swarm.brokers)
    for secret in filter(None, (config.swarm.token, *passwords)):
        text = text.replace(secret, REMOVED)
    return SECRET.sub(REMOVED, text)
