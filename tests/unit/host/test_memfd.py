"""Files in memory work with every supported Python."""

import os
from pathlib import Path

import pytest

import coeld
from coeld.host.memfd import memfd_create


def test_a_file_is_not_inherited_and_a_failure_is_an_os_error() -> None:
    with os.fdopen(memfd_create("name"), "wb") as file:
        assert not os.get_inheritable(file.fileno())
    with pytest.raises(OSError, match="Invalid argument"):
        memfd_create("x" * 300)


def test_nothing_calls_the_function_that_some_pythons_lack() -> None:
    sources = Path(coeld.__file__).parent.rglob("*.py")
    assert [path for path in sources if b"os.memfd_create(" in path.read_bytes()] == []
