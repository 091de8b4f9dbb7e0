"""Aliases converge on all devices, in whatever order their changes arrive."""

from random import Random

import pytest

from coeld.errors import BadRequest
from coeld.swarm.table.aliases import merged, next_entry, targets
from coeld.wire.demand import MODELS_MAX, Alias


@pytest.mark.parametrize("seed", range(20))
def test_the_last_change_of_each_alias_holds_in_any_order(seed: int) -> None:
    rng, entries, expected = Random(seed), [], {}
    for _ in range(30):
        name, target = rng.choice("abcd"), rng.choice(["m", "n", ""])
        entries.append(next_entry(merged(entries), name, target))
        expected[name] = target
    rng.shuffle(entries)
    found = targets(merged(merged(entries[:9]), entries[9:]), {"m", "n"})
    assert found == {name: target for name, target in expected.items() if target}, f"{seed=}"


def test_a_full_list_keeps_removals_and_refuses_more_aliases() -> None:
    full = merged(Alias(f"a{number}", number, "m") for number in range(MODELS_MAX))
    assert merged(full, [Alias("gone", 999, "")]) == (*full, Alias("gone", 999, ""))
    assert next_entry(full, "a0", "n").target == "n"
    with pytest.raises(BadRequest, match="remove one"):
        next_entry(full, "more", "m")
