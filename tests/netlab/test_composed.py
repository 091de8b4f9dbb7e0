"""A share that is measured alone, and a link's time, against two real devices on that link."""

import pytest

from coeld.engine.serving.bench.measure import run_share
from coeld.engine.serving.open_model import OpenModel
from coeld.sizing.facts import SUM_BITS
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from lab.network import PROFILES, Lab, missing
from tests.conftest import REAL_MODEL
from tests.harness.lab_engines import engines_in, node_of

REASON = missing()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.model,
    pytest.mark.skipif(bool(REASON), reason=REASON or ""),
]
TOKENS, ROUNDS = 32, 5


def token_s(model: OpenModel) -> float:
    return run_share(model, [[1, 2, 3]], TOKENS, 2)[1] / TOKENS


def test_two_devices_exchange_what_a_token_is_composed_of(real_store) -> None:
    """The times, which are printed, are the best of some rounds by turns."""
    manifest = real_store.manifest(REAL_MODEL)
    demand, apart = manifest.demand(), OpenModel(manifest, real_store)
    apart.hold_everything()
    halves = {
        n: [lot for lot in demand.lots() if lot.expert // 4 == at] for at, n in enumerate("ab")
    }
    with (
        Lab(list(halves), PROFILES["lan"]) as lab,
        engines_in(lab, real_store.root, manifest, halves, patience_s=10.0) as engines,
    ):
        shares_s, real_s = [], []
        for turn in range(ROUNDS):
            done = engines["a"].answer(str(turn), prompt="Once upon a", max_tokens=TOKENS + 1)[1]
            real_s.append(done["decode_s"] / TOKENS)
            shares_s.append(token_s(apart))
    prices = CostModel(Fleet(demand, {node_of(n): FleetDevice(0, 1) for n in halves}))
    exchanges, split = 2 * demand.layers, done["decode_split"]
    composed_s = min(shares_s) + exchanges * sum(prices.all_reduce([*prices.devices])) / 1e9
    print(f"\nms a token: {1e3 * composed_s:.1f} composed, {1e3 * min(real_s):.1f} real")
    assert 2 * split["cuts"] == TOKENS * exchanges
    priced_bytes = TOKENS * exchanges * demand.hidden * SUM_BITS[False] / 8
    assert split["sent_bytes"] == pytest.approx(priced_bytes, rel=0.25)
