"""Advice does no harm: it skips no confirmation, changes only settings that are set, and suggests
a removal only when nothing else explains an absence."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec import structs

import coeld
from coeld.diagnosis.absence import OWN_NETWORK
from coeld.diagnosis.checks import checks
from coeld.diagnosis.devices import away, present
from coeld.diagnosis.storage import DAMAGED, UNFETCHED
from coeld.diagnosis.verdict import UNLOADED
from coeld.settings.config import Config
from coeld.ui.render.overview import overview
from coeld.wire.status import DaemonStatus
from tests.harness.situations import SITUATIONS
from tests.harness.verdicts import NOW, status_of

PACKAGE = Path(coeld.__file__).parent
SETTINGS = [
    f"{section.name}.{key.encode_name}"
    for section in structs.fields(Config)
    for key in structs.fields(section.type)
]
SETTING = re.compile("|".join([*map(re.escape, SETTINGS), "brokers_only"]))
GUARDED = {
    "diagnosis/brokers.py": "brokers_only",
    "diagnosis/storage.py": "device.disk_free_mb",
    "diagnosis/verdict.py": "memory.budget_mb",
    "engine/model/kv_cache/disk_cache.py": "engine.prefix_cache_disk_mb",
    "ui/render/plan_tables.py": "memory.budget_mb",
}
"""These files check that the setting is set, or explain an argument of `coeld plan`."""


def texts_in(path: Path) -> Iterator[str]:
    """Yield the string literals and the fixed parts of f-strings, without docstrings."""
    nodes = [*ast.walk(ast.parse(path.read_text()))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from () if node in docstrings else node.value.split("{}")


def settings_with_a_sign(status: DaemonStatus) -> set[str]:
    signs = set()
    if not status.agent.budget_is_measured:
        signs.add("memory.budget_mb")
    if status.storage.reserve_bytes > Config().device.disk_reserve_bytes:
        signs.add("device.disk_free_mb")
    if status.bus.topology == "external" or any(link.external for link in status.bus.links):
        signs |= {"swarm.brokers", "swarm.brokers_only", "brokers_only"}
    return signs


def all_advice(status: DaemonStatus) -> str:
    """Return what `coeld status`, `coeld doctor`, the page and the log say."""
    found = [f"{check.found} {check.advice}" for check in checks(status)]
    return " ".join([*overview(status, NOW).split(), *found])


@pytest.mark.parametrize("has_budget", [False, True], ids=["defaults", "with a budget"])
@pytest.mark.parametrize("name", SITUATIONS)
def test_no_situation_gets_harmful_advice(name: str, has_budget: bool) -> None:
    status = status_of(SITUATIONS[name][0] | {"agent.budget_is_measured": not has_budget})
    said = all_advice(status)
    assert "--yes" not in said
    assert set(SETTING.findall(said)) <= settings_with_a_sign(status)
    if "coeld remove" in said.replace("where you ran `coeld remove`", ""):
        assert len(away(status)) <= 1
        assert not any(alias.has_fallen_back for alias in status.fallbacks)
        assert OWN_NETWORK not in said
    is_silence = not status.network.paths and all(m.status != "left" for m in status.node.members)
    if len(present(status)) == 1 and is_silence and "been away" in status.verdict.summary:
        assert OWN_NETWORK in status.verdict.advice or status.verdict.state == "starting"


def test_the_situations_cover_every_sentence_of_every_verdict() -> None:
    verdicts = [status_of(changes).verdict for changes, _, _ in SITUATIONS.values()]
    said = "\n".join(f"{one.summary} {one.remedy}" for one in verdicts).lower()
    sources = [
        path
        for path in (PACKAGE / "diagnosis").glob("*.py")
        if re.search(r"\b(Verdict|DeviceFault)\(", path.read_text())
    ]
    assert len(sources) >= 6
    uncovered = [
        f"{path.name}: {text!r}"
        for path in [*sources, PACKAGE / "diagnosis/lost_models.py"]
        for text in texts_in(path)
        if len(re.findall("[a-z]{2,}(?: |[.:]$)", text)) > 1
        and text.lower() not in said
        and text not in (DAMAGED, UNFETCHED, UNLOADED)  # these are only compared with errors
    ]
    assert not uncovered, "add a situation to tests/harness/situations.py for each of these"


def test_no_message_skips_a_confirmation_or_assumes_a_setting() -> None:
    """This covers errors and log lines too. Only arguments may consist of `--yes`."""
    change = re.compile(rf"\b(?:[Rr]aise|[Ll]ower|[Rr]emove)\b[^.:;]*?({SETTING.pattern})")
    found = []
    for path in PACKAGE.rglob("*.py"):
        name = str(path.relative_to(PACKAGE))
        if not re.search(f"--yes|{SETTING.pattern}", path.read_text()):
            continue
        for text in texts_in(path):
            assumed = {*change.findall(text)} - {GUARDED.get(name)}
            if assumed or ("--yes" in text and text != "--yes"):
                found.append(f"{name}: {text}")
    found += [path.name for path in PACKAGE.glob("agent/page/*") if "--yes" in path.read_text()]
    assert not found


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("two away", OWN_NETWORK),
        ("the own cable is pulled", OWN_NETWORK),
        ("the only other member is silent", OWN_NETWORK),
        ("the desktop sleeps", "To use big again, wake kitchen."),
        ("frozen", "The port of kitchen is open, but coeld does not reply: restart it there."),
    ],
)
def test_an_absence_with_another_explanation_advises_no_removal(name: str, advice: str) -> None:
    status = status_of(SITUATIONS[name][0])
    said = all_advice(status)
    assert advice in status.verdict.advice
    assert not re.search("remove|broker", said)


def test_the_doctor_does_not_blame_the_others_for_a_pulled_cable() -> None:
    changes = SITUATIONS["the own cable is pulled"][0]
    found = [check.advice for check in checks(status_of(changes)) if check.name == "device"]
    assert found == [OWN_NETWORK] * 2
