"""`coeld model cp --fallback`, and what it stores."""

from pathlib import Path

import msgspec
import pytest

from coeld import state_files
from coeld.agent.shared_state.alias_file import parse, read_aliases
from coeld.store.store import Store
from coeld.swarm.table.aliases import defaults_of, with_fallbacks
from coeld.ui.cli import main
from lab.models.importing import linked
from lab.models.tiny_encoders import write_encoder

HOUSE = {"house": ("large", "medium", "tiny")}


def model(store: Store, words: str) -> int:
    return main(["model", *words.split(), "--store", str(store.root)])


@pytest.fixture
def store(tmp_path: Path, tiny_store: Store) -> Store:
    store = linked(tiny_store, tmp_path / "store")
    for name in "large", "medium":
        store.save(msgspec.structs.replace(store.manifest("tiny"), name=name))
    assert model(store, "cp large large --set top_k=5") == 0
    assert model(store, "cp tiny tiny --set top_p=0.5 --set seed=1") == 0
    assert model(store, "cp large house --fallback medium --fallback Tiny:latest --set seed=2") == 0
    return store


def test_each_target_keeps_its_own_defaults_below_those_of_the_alias(store: Store) -> None:
    found = [defaults_of(read_aliases(store), "house", name).given() for name in HOUSE["house"]]
    assert found == [{"top_k": 5, "seed": 2}, {"seed": 2}, {"top_p": 0.5, "seed": 2}]


def test_a_copy_inherits_the_fallbacks_and_a_new_definition_ends_them(store: Store) -> None:
    assert model(store, "cp house kitchen --system Hi") == model(store, "cp large house") == 0
    assert with_fallbacks(read_aliases(store)) == {"kitchen": HOUSE["house"]}


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("cp large new --fallback nothing", "no model 'nothing'"),
        ("cp large new --fallback new", "cycle"),
        ("cp tiny new --fallback house", "cycle: tiny comes twice"),
        ("cp large new --fallback mpnet", "mpnet is not a chat model"),
        ("cp mpnet new --fallback tiny", "mpnet is not a chat model"),
        ("cp large large --fallback tiny --set seed=1", "never gets another"),
        ("rm medium", "The alias house needs medium"),
    ],
)
def test_mistakes_change_nothing(
    store: Store, tmp_path: Path, capsys, words: str, error: str
) -> None:
    if "mpnet" in words:
        assert model(store, f"add {write_encoder(tmp_path / 'mpnet', 'mpnet')}") == 0
    before = read_aliases(store), store.names()
    assert model(store, words) != 0
    assert error in " ".join(capsys.readouterr().err.split())
    assert (read_aliases(store), store.names()) == before


@pytest.mark.parametrize(("ticket", "kept"), [(3, HOUSE), (5, {})])
def test_stored_fallbacks_are_migrated_unless_an_older_release_has_changed_that_alias(
    store: Store, ticket: int, kept: dict
) -> None:
    old_file = store.root / "fallbacks.json"
    assert not old_file.exists()
    state_files.write(old_file, state_files.read(store.root / "aliases.json", parse))
    rows = b'["ada",4,"tiny",{},""],["house",%d,"large",{"seed":2},""]' % ticket
    state_files.write(store.root / "aliases.json", b'{"aliases":[%s],"version":2}' % rows)
    assert with_fallbacks(read_aliases(store)) == kept
    assert model(store, "cp tiny other") == 0
    assert not old_file.exists()
    assert with_fallbacks(read_aliases(store)) == kept
