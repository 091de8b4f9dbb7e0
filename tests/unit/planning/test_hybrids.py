"""Plans of models whose layers differ."""

from itertools import permutations

import pytest

from coeld.errors import ConfigError
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, forecast, node_of
from coeld.planning.shape import from_config, parse_shape
from coeld.planning.toml_file import shipped
from coeld.store.store import Store
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice, FleetLink
from coeld.swarm.deployment.partition import layer_offsets
from coeld.wire.layout import alone
from lab.models.importing import import_file
from lab.models.tiny_hybrids import HYBRIDS, write_hybrid
from tests.harness.shapes import shape


@pytest.mark.parametrize(
    ("name", "billions", "state_mib"),
    [
        ("Qwen3.6-35B-A3B", 34.7, 62.8),
        ("Qwen4-35B-A3B", 35.05, 62.8),
        ("Qwen3.5-4B", 4.2, 50.3),
        ("LFM2.5-8B-A1B", 8.5, 0.28),
        ("Gemma-4-26B-A4B", 25.2, 0),
        ("MiniCPM5-15B-A2.5B", 15.0, 0),
        ("Granite-4.0-350M", 0.352, 0),
    ],
)
def test_shipped_shapes_have_the_size_of_the_language_model(name, billions, state_mib) -> None:
    demand = shape(name).demand(32, 32)
    stored = demand.trunk_bytes + demand.bytes_of(demand.all_lots)
    assert stored / 4e9 == pytest.approx(billions, rel=0.01)
    assert demand.state_bytes / 2**20 == pytest.approx(state_mib, rel=0.01)


@pytest.mark.parametrize("name", HYBRIDS)
def test_a_config_json_needs_what_the_imported_model_does(tmp_path, name) -> None:
    stored = import_file(Store(tmp_path / "s"), write_hybrid(tmp_path / "m", name), "m").demand()
    planned = from_config(HYBRIDS[name], name).demand(8)
    for field in "lot_bytes attention_bytes shards kv_bytes_per_token state_bytes".split():  # noqa: SIM905
        assert getattr(planned, field) == pytest.approx(getattr(stored, field), rel=0.01), field
    assert (planned.streams, planned.gate_weights) == (stored.streams, stored.gate_weights)
    assert planned.gate_bytes == pytest.approx(stored.gate_bytes, rel=0.01)
    assert (planned.table is None) == (stored.table is None)
    if planned.table:  # its heads have prime numbers of rows, here a tenth above their base
        assert planned.table == pytest.approx(stored.table, rel=0.15)
    assert layer_offsets(planned) == pytest.approx(layer_offsets(stored), rel=0.01)


def test_the_devices_share_a_requests_state() -> None:
    demand = shape("Qwen3.6-35B-A3B").quantized_demand("Q4_K")
    plan = forecast(demand, read_fleet("4xraspberry-pi-5"), Workload())
    assert plan.fits
    assert sum(each.cache.state for each in plan.memories) == pytest.approx(
        2 * demand.state_bytes, 0.01
    )


def test_streams_widen_a_pipelines_calls_and_a_group_divides_their_gates_in_prefill() -> None:
    old, new = (
        shape(name).quantized_demand("Q4_K") for name in ("Qwen3.6-35B-A3B", "Qwen4-35B-A3B")
    )
    nodes, device = [node_of(at) for at in range(4)], FleetDevice(1 << 40, 10_000, 100_000)
    links = dict.fromkeys(permutations(nodes, 2), FleetLink(300, 110))
    models = [CostModel(Fleet(each, dict.fromkeys(nodes, device), links)) for each in (old, new)]
    (whole,) = alone(nodes[1], new.layers, new.experts)
    more_ns = [m.call_ns(whole, nodes[0], 129) - m.call_ns(whole, nodes[0], 1) for m in models]
    assert more_ns[1] == pytest.approx(4 * more_ns[0], rel=0.01)

    (group,) = forecast(new, read_fleet("4xraspberry-pi-5"), Workload(spans=False)).route

    def gates_ns(stage, rows: int) -> int:
        return models[1].stage(stage, rows).trunk - models[0].stage(stage, rows).trunk

    assert gates_ns(group, 1) == gates_ns(whole, 1) > 0
    assert gates_ns(group, 512) < 0.4 * gates_ns(whole, 512)


def test_mixers_must_cover_the_layers() -> None:
    text = shipped("shapes")["LFM2.5-8B-A1B"].replace("count = 6", "count = 5")
    with pytest.raises(ConfigError, match="sum of the counts"):
        parse_shape(text, "mine.toml")
