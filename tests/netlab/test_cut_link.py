"""The link to the only owner of some layers is cut, and everybody else reaches both ends."""

from contextlib import ExitStack
from pathlib import Path

import pytest
import uvloop

from coeld.engine.parallel.transport.client import Peers
from coeld.errors import PeerSlow
from coeld.store.store import Store
from coeld.swarm.deployment.fleet import FAST_LINK_US
from lab.daemons import driver
from lab.daemons.group import Chat, GroupDevice, roles
from lab.daemons.lab_swarm import LabDevice, swarm_in_lab
from lab.engines.layouts import Span
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.network import PROFILES, Lab, missing
from tests.harness.homes import BUDGET_MB, MODEL
from tests.harness.lab_engines import engines_in, node_of
from tests.harness.links import monitoring, record
from tests.harness.peer_ends import CALLER, connect, introduction

REASON = missing()
pytestmark = pytest.mark.skipif(REASON is not None, reason=REASON or "")


@pytest.mark.parametrize(("grouped", "ends"), [(False, "ab"), (True, "ab"), (True, "bc")])
@pytest.mark.timing
def test_a_cut_link_costs_a_pause_and_not_the_answer(tmp_path: Path, grouped, ends) -> None:
    manifest = import_file(Store(tmp_path), write_tiny_llama(tmp_path / "t.gguf", layers=3), "tiny")
    lots = manifest.demand().lots()
    part = (lambda lot: lot.expert // 3) if grouped else (lambda lot: lot.layer)
    shares = {name: [lot for lot in lots if part(lot) == n] for n, name in enumerate("abc")}
    route = [] if grouped else [Span(node_of(name), n, n + 1) for n, name in enumerate("abc")]
    with (
        Lab(list("abc"), PROFILES["lan"]) as lab,
        engines_in(lab, tmp_path, manifest, shares, route, patience_s=10.0) as engines,
    ):
        asked = engines["a"]
        expected, done = asked.answer("before", max_tokens=100)
        assert done["ev"] == "done", done
        asked.generate("cut", max_tokens=100)
        words = [asked.hear("token")["text"]]
        lab.cut(*ends)
        lab.cut(*ends[::-1])
        while (message := asked.hear("token", "done", "error"))["ev"] == "token":
            words.append(message["text"])
        assert message["ev"] == "done", message
        assert "".join(words) == expected
        assert asked.answer("after", max_tokens=100)[0] == expected


def test_a_link_that_is_down_counts_as_too_slow_for_a_group() -> None:
    async def measure(there):
        async with monitoring() as (monitor, report):
            monitor.observe((record(0), record(1, there)))
            return await report()

    pool = Peers(introduction(CALLER), 0.2)
    with Lab(list("ab"), PROFILES["lan"]) as lab, ExitStack() as stack:
        there = lab.addresses["b"], 1884
        lab.cut("a", "b")
        stack.enter_context(lab.inside("a"))
        (link,) = uvloop.run(measure(there))
        with pytest.raises(PeerSlow, match="silent"):
            connect(pool, there)
    assert link.rtt_us > FAST_LINK_US


@pytest.mark.slow
def test_an_encrypted_relay_waits_for_its_connection(tmp_path, home_store, monkeypatch) -> None:
    """On loopback, a connection is ready at once for the first bytes of TLS."""
    monkeypatch.setenv("COELD_STORE", str(home_store.root))
    options = {"model": MODEL, "key": driver.new_key(), "kind": Rank}
    with swarm_in_lab(
        tmp_path, [BUDGET_MB] * 3, engine={"call_deadline_ms": 4000, "patience_s": 30.0}, **options
    ) as devices:
        devices[0].lab.prioritize()
        leader, one, other = roles(devices)
        expected = Chat(leader, "Hi", 2).finish().text
        for rank in one, other:
            leader.lab.link(leader.name, rank.name, delay_s=0.05)
        leader.lab.cut(one.name, other.name)
        leader.lab.cut(other.name, one.name)
        chat = Chat(leader, "Hi", 2).finish()
        assert (chat.text, len(chat.details["devices"])) == (expected, 3)


class Rank(GroupDevice, LabDevice):
    """It seems so slow that all devices form one group."""
