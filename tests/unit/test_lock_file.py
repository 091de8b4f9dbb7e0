"""The lock file agrees with pyproject.toml. scripts/lock renews it."""

import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from lab.installing.machine import LOCK, ROOT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT, EXTRAS = SETTINGS["project"], SETTINGS["project"]["optional-dependencies"]
PYTHONS = [*SpecifierSet(PROJECT["requires-python"]).filter(f"3.{minor}" for minor in range(50))]


def pins(**environment: str) -> dict[str, str]:
    """Fails for any line but NAME==VERSION, such as an index or an address."""
    found = {}
    for line in LOCK.read_text().splitlines():
        assert "://" not in line
        if not line.startswith("#"):
            pin = Requirement(line)
            (specifier,) = pin.specifier
            assert specifier.operator == "=="
            if not pin.marker or pin.marker.evaluate(environment):
                assert found.setdefault(pin.name, specifier.version) == specifier.version
    return found


def check(wanted: Requirement, pinned: dict[str, str]) -> None:
    version = pinned.get(canonicalize_name(wanted.name))
    assert version, f"{wanted} is not pinned: run scripts/lock"
    assert version in wanted.specifier, f"{wanted} is pinned to {version}: run scripts/lock"


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", PYTHONS)
def test_every_range_has_a_pin_within_it(machine: str, python: str) -> None:
    pinned = pins(platform_machine=machine, python_version=python, python_full_version=python)
    tools = SETTINGS["build-system"]["requires"]
    for line in (*PROJECT["dependencies"], *EXTRAS["gpu"], *EXTRAS["dev"], *tools):
        check(Requirement(line), pinned)


def test_indirect_dependencies_are_pinned_too() -> None:
    pinned, needed = pins(), [*map(Requirement, PROJECT["dependencies"])]
    for wanted in needed:
        check(wanted, pinned)
        for inner in map(Requirement, metadata.requires(wanted.name) or ()):
            extras = ({"extra": extra} for extra in ("", *wanted.extras))
            if inner not in needed and (
                not inner.marker or any(map(inner.marker.evaluate, extras))
            ):
                needed.append(inner)


def test_the_script_checks_wheels_for_every_supported_python() -> None:
    assert f"for python in {' '.join(PYTHONS)};" in (ROOT / "scripts/lock").read_text()
