"""Plans: sizes as an import has them, mistakes named, predictions that follow the figures."""

import json
import re
from dataclasses import replace

import pytest
from msgspec.structs import replace as renewed

from coeld.errors import CoeldError, ConfigError, ModelError
from coeld.planning.fleet import (
    LINKS,
    link_between,
    parse_fleet,
    profiles,
    read_fleet,
    swarm_machines,
)
from coeld.planning.forecast import Workload, changes, choose_width, forecast, lacking, limit
from coeld.planning.shape import find_demand, from_config, parse_shape
from coeld.store.store import Store
from coeld.swarm.deployment.fleet import FleetLink
from coeld.ui.cli import main
from lab.daemons.agents import ROOT
from tests.harness.shapes import PI5, shape
from tests.harness.swarm_status import typed

SMALL = """
name = "small"
layers = 4
hidden = 256
heads = 4
kv_heads = 2
head_dim = 64
experts = 8
top_k = 2
expert_width = 128
vocab = 1000
tied = true
"""


@pytest.mark.parametrize(
    ("name", "total", "active"),
    [
        ("Qwen3-30B-A3B", 30.5, 3.3),
        ("OLMoE-1B-7B", 6.9, 1.3),
        ("Granite-3-1B-A400M", 1.33, 0.43),
        ("Mixtral-8x7B", 46.7, 12.9),
        ("SmolLM2-135M", 0.1345, 0.1345),
    ],
)
def test_shipped_shapes_have_the_sizes_their_makers_say(
    name: str, total: float, active: float
) -> None:
    """In billions of parameters, from the model cards."""
    known = shape(name)
    demand = known.demand(8, 8)
    per_layer = 3 * known.hidden * known.expert_width
    q, kv = known.heads * known.head_dim, known.kv_heads * known.head_dim
    attention = known.hidden * (2 * q + 2 * kv)
    ends = known.vocab * known.hidden * (1 if known.tied else 2)
    all_ = known.layers * (known.experts * per_layer + attention) + ends
    used = known.layers * (known.top_k * per_layer + attention) + ends
    assert all_ / 1e9 == pytest.approx(total, rel=0.02)
    assert used / 1e9 == pytest.approx(active, rel=0.1)
    stored = demand.trunk_bytes + demand.layers * demand.experts * demand.lot_bytes
    assert 1.0 < stored / all_ < 1.2, "8 bits and scales"
    assert known.demand(4).expert_bytes < 0.56 * demand.expert_bytes


def test_a_dense_model_is_planned_in_slices_as_it_is_imported() -> None:
    demand = shape("SmolLM2-135M").demand(8)
    assert (demand.layers, demand.experts, demand.used) == (30, 8, 8)


def test_routed_experts_are_sliced_as_far_as_they_are_wide_and_few() -> None:
    names = "Mixtral-8x7B", "OLMoE-1B-7B", "Granite-3-1B-A400M", "Qwen3-30B-A3B"
    assert [shape(name).demand(4).slices for name in names] == [8, 4, 2, 1]
    assert parse_shape(SMALL, "small").demand(4).slices == 1


def test_with_slices_four_devices_share_the_two_experts_of_a_token() -> None:
    demands = (shape("Mixtral-8x7B").demand(4, slices=count) for count in (1, 4))
    plans = (forecast(demand, read_fleet(f"4x{PI5}"), Workload()) for demand in demands)
    whole_us, sliced_us = (part.us for p in plans for part in p.parts if part.what == "experts")
    assert whole_us > 2 * sliced_us


def test_work_that_every_rank_repeats_takes_as_long_as_on_one_device() -> None:
    demand = shape("Qwen3-30B-A3B").quantized_demand("Q4_0")
    parts = forecast(demand, read_fleet(f"4x{PI5}"), Workload()).parts
    (trunk,) = (part for part in parts if part.what == "norms and routers")
    assert trunk.arithmetic.endswith(f"alone would take {trunk.us / 1000:.1f} ms")


def test_a_config_json_gives_the_shipped_shape() -> None:
    config = {
        "model_type": "qwen3_moe", "num_hidden_layers": 48, "hidden_size": 2048,
        "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128, "num_experts": 128,
        "num_experts_per_tok": 8, "moe_intermediate_size": 768, "vocab_size": 151936,
        "tie_word_embeddings": False, "norm_topk_prob": True, "intermediate_size": 6144,
        "max_position_embeddings": 40960,
    }  # fmt: skip
    found = from_config(config, "hf:Qwen/Qwen3-30B-A3B@main")
    assert found == renewed(shape("Qwen3-30B-A3B"), published=(), source="")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (
            ("layers = 4", "layers = 0"),
            "line 3: layers = 0: must be a whole number between 1 and 1024.",
        ),
        (("layers = 4", 'layers = "4"'), "layers = '4'"),
        (("layers = 4", ""), "the key layers is missing"),
        (("top_k = 2", "top_k = 9"), "at most experts = 8"),
        (("tied = true", "tied = 1"), "tied = 1: must be true or false"),
        (
            ("vocab = 1000", "vocab = 1000\nvocabulary = 3"),
            "unknown key vocabulary. Did you mean vocab?",
        ),
        (("vocab = 1000", "vocab = = 3"), "not valid TOML"),
        (("vocab = 1000", "vocab = 1000\npublished = 3"), "published = 3"),
        (
            ("tied = true", "[[mixers]]\ncount = 4\nmixer = { type = 'mamba' }"),
            "mixers[0].mixer = {'type': 'mamba'}: must be valid (Invalid value 'mamba'",
        ),
    ],
)
def test_mistakes_in_a_shape_are_named(change: tuple[str, str], said: str) -> None:
    with pytest.raises(ConfigError, match=r"shape\.toml") as caught:
        parse_shape(SMALL.replace(*change), "shape.toml")
    assert said in str(caught.value)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "names 0 devices"),
        ("[[device]]", "line 1: the key device[0].profile is missing"),
        ('[[device]]\nprofile = "pi9"', "must be one of"),
        (
            f'[[device]]\nprofile = "{PI5}"\ncount = 257',
            "line 3: device[0].count = 257: must be a whole number between 1 and 256",
        ),
        (
            f'[[device]]\nprofile = "{PI5}"\nmemory_gb = -1',
            "-1: must be a number between 0.1 and 4096",
        ),
        (f'[[device]]\nprofile = "{PI5}"\nmemory_gb = nan', "memory_gb = nan"),
        (f'[[device]]\nprofile = "{PI5}"\nlink = "carrier pigeon"', "must be one of ethernet"),
        (f'[[device]]\nprofile = "{PI5}"\nasks = false', "no device asks"),
        (f'[[device]]\nprofile = "{PI5}"\nwifi = true', "line 3: unknown key device[0].wifi"),
        (f'[[device]]\nprofile = "{PI5}"\nshare = 4', "needs share_tokens_per_s with it"),
        (f'[[device]]\nprofile = "{PI5}"\ndisk_mb_per_s = 0', "disk_mb_per_s = 0"),
        ("device = 3", "device = 3: must be tables, write each as [[device]]"),
    ],
)
def test_mistakes_in_a_fleet_are_named(text: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_fleet(text, "fleet.toml")
    assert said in str(caught.value)


def test_files_of_any_editor_are_read_or_answered_with_what_to_do(tmp_path) -> None:
    text = f'[[device]]\nprofile = "{PI5}"\nname = "Küche"\n'
    path = tmp_path / "fleet.toml"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        path.write_bytes(text.encode(encoding))
        assert [machine.name for machine in read_fleet(str(path))] == ["Küche"]
    path.write_bytes(text.encode("cp1252"))
    with pytest.raises(ConfigError, match="line 3 is not UTF-8; save it as UTF-8"):
        read_fleet(str(path))
    for strange in ("count = " + "9" * 5000, "count = " + "[" * 3000):
        with pytest.raises(ConfigError, match=r"too long|too deeply"):
            parse_fleet(text + strange, "fleet.toml")


def test_a_line_names_devices_and_what_it_does_not_know() -> None:
    machines = read_fleet("2xraspberry-pi-5,n100")
    assert [machine.name for machine in machines] == [f"{PI5}-1", f"{PI5}-2", "n100"]
    with pytest.raises(ConfigError, match="names no devices"):
        read_fleet("3xtoaster")
    with pytest.raises(ConfigError, match="cannot be read"):
        read_fleet("/nowhere/fleet.toml")


def test_every_profile_has_a_source_and_says_whether_its_speed_was_measured() -> None:
    known = profiles()
    assert {"raspberry-pi-4", PI5, "cm5", "jetson-orin-nano", "jetson-orin-nx", "n100"} <= {*known}
    assert known["jetson-orin-nano-super"].row_mb_per_s > known["jetson-orin-nano"].row_mb_per_s
    for profile in known.values():
        assert len(profile.source) > 30
        assert profile.row_mb_per_s > profile.kernel_mb_per_s


def test_what_does_not_fit_says_how_much_is_missing_and_the_width_follows_the_memory() -> None:
    known = shape("OLMoE-1B-7B")
    few, many = read_fleet("1xraspberry-pi-5"), read_fleet("4xraspberry-pi-5")
    assert choose_width(known, many, 512, 8) == 8
    assert choose_width(known, few, 512, 8) == 4
    as_stored = replace(known.demand(8), requantized_lot_bytes=0)
    found = forecast(as_stored, few, Workload(context_tokens=512))
    assert found.missing_bytes == lacking(as_stored, few, 512) > 10**8
    assert changes(found)[0][1].missing_bytes < found.missing_bytes


def test_parts_add_up_and_the_largest_one_is_the_limit() -> None:
    known = shape("OLMoE-1B-7B").demand(4)
    for fleet in ("3xraspberry-pi-5", "2xn100,raspberry-pi-4"):
        found = forecast(known, read_fleet(fleet), Workload(context_tokens=512))
        assert abs(sum(part.us for part in found.parts) - found.token_us) < 20
        assert found.route[-1][0].stop == known.layers
        assert limit(found)


def test_wifi_costs_a_hop_for_each_device_and_the_plan_says_what_cables_would_bring() -> None:
    text = f'[[device]]\nprofile = "{PI5}"\ncount = 3\nmemory_gb = 4\nlink = "wifi"'
    machines = parse_fleet(text, "t")
    found = forecast(shape("OLMoE-1B-7B").demand(4), machines, Workload(context_tokens=512))
    hops = len(found.route) - 1
    assert hops >= 1
    wired = dict(changes(found))["cables instead of Wi-Fi"]
    slower_us = LINKS["wifi"].rtt_us - LINKS["ethernet"].rtt_us
    same_way_us = found.token_us - hops * slower_us
    assert wired.token_us < min(found.token_us, 1.05 * same_way_us)  # 5 %: for more devices


def test_devices_compute_together_what_none_can_hold_and_the_figures_add_up() -> None:
    demand = shape("Qwen3-30B-A3B").demand(4, 4)
    found = forecast(demand, read_fleet("4xraspberry-pi-5"), Workload())
    assert found.fits, "with what devices give by default"
    assert [len(stage) for stage in found.route] == [4]
    assert not found.whole
    assert sum(part.us for part in found.parts) == pytest.approx(found.token_us, abs=5)
    wireless = [replace(machine, link="wifi") for machine in read_fleet("4xraspberry-pi-5")]
    slow = forecast(demand, wireless, Workload())
    assert slow.whole
    assert slow.tokens_per_s < found.tokens_per_s


def member(name: str, letter: str = "a", budget_bytes: int = 4 * 10**9) -> dict:
    return {
        "status": "alive", "engine": True, "name": name, "node": letter * 16,
        "memory_budget_bytes": budget_bytes, "kernel_mb_per_s": 9000,
    }  # fmt: skip


def status_of(*members: dict):
    return typed({"node": {"members": [*members]}})


def test_the_running_swarm_is_planned_with_what_its_devices_told() -> None:
    alive = member("kitchen", budget_bytes=10**9)
    dead = alive | {"status": "dead"}
    (found,) = swarm_machines(status_of(alive, dead))
    assert (found.name, found.budget_bytes, found.kernel_mb_per_s) == ("kitchen", 10**9, 9000)
    with pytest.raises(ConfigError, match="0 devices"):
        swarm_machines(status_of(dead))


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (["[/srv]\x1b[2J"], r"requests to [/srv]\x1b[2J"),
        (["attic", "shed"], "one more device like shed"),
    ],
    ids=["as text", "the device to add"],
)
def test_a_plan_of_the_running_swarm_names_devices(monkeypatch, capsys, names, said) -> None:
    status = status_of(*map(member, names, "ab"))
    monkeypatch.setattr("coeld.ui.commands.plan.get_status", lambda _: status)
    assert main(["plan", "--swarm", "--model", "Granite-3-1B-A400M"]) == 0
    assert said in capsys.readouterr().out


def test_a_model_that_fits_a_running_devices_budget_fits_its_plan() -> None:
    demand = shape("SmolLM2-135M").demand(8)
    exact = member("", budget_bytes=demand.trunk_bytes + len(demand.lots()) * demand.lot_bytes)
    assert lacking(demand, swarm_machines(status_of(exact)), 2048) == 0


def test_a_plan_for_a_running_swarm_uses_the_links_that_devices_measured() -> None:
    a, b, c = (member(letter, letter) for letter in "abc")
    a["links"] = [["b" * 16, 5000, 9000, 10], ["c" * 16, 6000, 9000, 10]]
    one, two, three = swarm_machines(status_of(a, b, c))
    assert link_between(one, two) == link_between(two, one) == FleetLink(5000, 10)
    assert link_between(two, three) == LINKS["ethernet"]
    b["links"] = [["c" * 16, 4000, 9000, 10]]
    machines = swarm_machines(status_of(a, b, c))
    demand = shape("OLMoE-1B-7B").demand(8)
    plan = forecast(demand, machines, Workload())
    (wired,) = [other for what, other in changes(plan) if "Ethernet" in what]
    assert wired.token_us < plan.token_us
    assert "network" not in limit(plan)
    for each in (a, b):
        each["links"] = [[link[0], 300_000, 400_000, 10] for link in each["links"]]
    plan = forecast(demand, swarm_machines(status_of(a, b, c)), Workload())
    assert "network" in limit(plan)


def test_where_spans_are_switched_off_every_layer_elsewhere_is_computed_in_step() -> None:
    machines, demand = read_fleet("2xraspberry-pi-5"), shape("OLMoE-1B-7B").demand(8)
    machines = [replace(machine, link="wifi", budget_bytes=5 * 10**9) for machine in machines]
    with_spans, without = (
        forecast(demand, machines, Workload(context_tokens=512, spans=spans))
        for spans in (True, False)
    )
    assert len(without.route) == 1 < len(with_spans.route)
    assert without.token_us > with_spans.token_us


def test_models_are_found_by_name_file_and_folder(tmp_path) -> None:
    store = Store(tmp_path / "store")
    assert find_demand("olmoe-1b-7b", store) == shape("OLMoE-1B-7B")
    (tmp_path / "mine.toml").write_text(SMALL)
    assert find_demand(str(tmp_path / "mine.toml"), store) == parse_shape(SMALL, "mine")
    (tmp_path / "config.json").write_text('{"model_type": "mamba"}')
    for bad in ("no-such-model", str(tmp_path), "hf:../x", str(tmp_path / "gone.toml")):
        with pytest.raises(CoeldError) as caught:
            find_demand(bad, store)
        assert isinstance(caught.value, ModelError | ConfigError)


def test_the_command_prints_tables_or_json_and_says_by_its_status_whether_it_fits(
    capsys, tmp_path
) -> None:
    command = ["plan", "--model", "OLMoE-1B-7B", "--store", str(tmp_path), "--devices"]
    assert main([*command, "4xraspberry-pi-5", "--json"]) == 0
    reported = json.loads(capsys.readouterr().out)
    assert reported["fits"]
    assert reported["tokens_per_s"] > 1
    assert sum(device["lots"] for device in reported["devices"]) == 16 * 64 * reported["slices"]
    assert main([*command, "4xraspberry-pi-5"]) == 0
    assert "tok/s" in capsys.readouterr().out
    assert main([*command, "raspberry-pi-4"]) == 3
    assert "missing" in capsys.readouterr().out
    assert main(["plan", "--model", "OLMoE-1B-7B"]) == 1
    assert main(["plan", "--list"]) == 0
    assert "Qwen3-30B-A3B" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("devices", "more", "fit", "advice"),
    [
        (f"4x{PI5}", (), "Fits in memory", "a smaller model"),
        (PI5, (), "Runs with experts on disk", f"one more {PI5}"),
        (f"4x{PI5}", ("--context-tokens", "1000000"), "Does not fit", "a shorter context"),
    ],
)
def test_the_first_five_lines_answer_the_question(devices, more, fit, advice, capsys) -> None:
    main(["plan", "--model", "Qwen3-30B-A3B", "--quant", "Q4_0", "--devices", devices, *more])
    output = capsys.readouterr().out
    lines = output.partition("\n\n")[0].splitlines()
    assert len(lines) <= 5
    assert lines[1].startswith(fit)
    assert lines[2].startswith("Speed: ")
    assert lines[3].startswith(f"Would help: {advice}")
    assert "cut_us" not in output


def test_a_terminal_gets_the_summary_and_with_verbose_what_a_pipe_gets(capsys, monkeypatch) -> None:
    def output(*more: str) -> str:
        assert main(["plan", "--model", "SmolLM2-135M", "--devices", PI5, *more]) == 0
        return capsys.readouterr().out

    assert "time per token" in output()
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert "time per token" in output("--verbose")
    lines = output().splitlines()
    assert len(lines) == 6
    assert lines[2].endswith("for 8,000.")
    assert "--verbose" in lines[-1]


def test_a_type_that_a_shape_cannot_have_is_refused_with_the_catalogues(capsys) -> None:
    assert main(["plan", "--model", "gpt-oss-20b", "--quant", "Q4_K_M", "--devices", PI5]) != 0
    assert "installs it in MXFP4" in " ".join(capsys.readouterr().err.split())


def test_what_fits_only_with_requantized_layers_says_how_many(tmp_path, capsys) -> None:
    path = tmp_path / "larger.toml"
    path.write_text(
        SMALL.replace("hidden = 256", "hidden = 1024").replace("width = 128", "width = 512")
    )
    known = parse_shape(path.read_text(), "larger")
    demand = known.demand(8)
    layer = demand.experts * demand.lot_bytes
    assert demand.requantized_lot_bytes == known.demand(4).lot_bytes
    cache = demand.kv_bytes_per_token * 64
    machine = replace(read_fleet(PI5)[0], offload_bytes=0)
    room = demand.trunk_bytes + cache + int(3.7 * layer)
    tight = (replace(machine, budget_bytes=room),)
    plan = forecast(demand, tight, Workload(16, 64))
    assert plan.missing_bytes == 0
    assert len(plan.requantized) == 1
    assert forecast(replace(demand, requantized_lot_bytes=0), tight, Workload(16, 64)).missing_bytes
    whole = (replace(machine, budget_bytes=room + layer),)
    assert not forecast(demand, whole, Workload(16, 64)).requantized
    none = (replace(machine, budget_bytes=room - 2 * layer),)
    assert forecast(demand, none, Workload(16, 64)).missing_bytes

    fleet = tmp_path / "fleet.toml"
    mb = -(-room // 10**6)
    assert mb * 10**6 < room + 0.3 * layer, "else all of it fits"
    fleet.write_text(f'[[device]]\nprofile = "{PI5}"\nbudget_mb = {mb}\noffload = false\n')
    words = ["plan", "--model", str(path), "--devices", str(fleet), "--bits", "8"]
    assert main([*words, "--context-tokens", "64"]) == 3
    assert "Does not fit" in capsys.readouterr().out
    (config := tmp_path / "agent.toml").write_text("[memory]\nnarrow = true")
    assert main([*words, "--context-tokens", "64", "--config", str(config)]) == 0
    assert "Fits with 8 of 32 experts in 4 bits" in capsys.readouterr().out


def test_the_command_names_the_settings_that_it_ignores(capsys, tmp_path) -> None:
    command = ["plan", "--model", "OLMoE-1B-7B", "--store", str(tmp_path), "--devices", PI5]
    paper = ["--config", str(ROOT / "deploy/paper.toml")]
    for options, ignored in ([], []), (paper, ["engine.backend", "engine.kl_budget"]):
        main([*command, "--json", *options])
        out, error = capsys.readouterr()
        assert json.loads(out)["ignored_settings"] == ignored
        assert re.findall(r"the plan ignores ([\w.]+)\. ", error) == ignored


def test_a_model_beyond_the_memory_runs_from_disk_and_faster_with_an_ssd_or_a_device() -> None:
    demand = shape("Qwen3-30B-A3B").quantized_demand("Q4_0")
    plan = forecast(demand, read_fleet(PI5), Workload())
    assert (plan.fits, plan.runs, limit(plan)) == (False, True, "the disk")
    assert plan.memories[0].weights == plan.machines[0].budget_bytes
    assert sum(part.us for part in plan.parts) == pytest.approx(plan.token_us, abs=5)
    speeds = {what: other.tokens_per_s / plan.tokens_per_s for what, other in changes(plan)}
    assert 5 < speeds["an SSD of 800 MB/s in each device"] < 10
    assert speeds[f"one more {PI5}"] > 4


def test_a_speed_from_disk_is_a_range_until_the_miss_rate_is_measured(tmp_path, capsys) -> None:
    demand, fleet = shape("Qwen3-30B-A3B").quantized_demand("Q4_0"), read_fleet(PI5)
    low, high = (found := forecast(demand, fleet, Workload())).tokens_per_s, found.best_tokens_per_s
    measured = [forecast(demand, fleet, Workload(miss_exponent=k)) for k in (1, 2, 3.5, 5)]
    speeds = [plan.tokens_per_s for plan in measured]
    assert speeds[0] < speeds[1] == low < speeds[2] < speeds[3] == high
    assert [plan.best_tokens_per_s for plan in measured] == speeds
    words = "plan", "--model", "Qwen3-30B-A3B", "--quant", "Q4_0", "--devices", PI5
    main([*words, "--store", str(tmp_path)])
    said = " ".join(capsys.readouterr().out.split())
    assert f"{low:.1f} to {high:.1f} tok/s" in said
    assert "BigMoeOnEdge" in said


def test_a_shape_needs_what_the_imported_model_does(real_store) -> None:
    planned = shape("SmolLM2-135M").demand(8)
    stored = real_store.manifest("smollm2-135m-instruct").demand()
    for name in ("lot_bytes", "trunk_bytes", "attention_bytes", "head_bytes", "shards"):
        assert getattr(planned, name) == pytest.approx(getattr(stored, name), rel=0.01), name


def test_wired_devices_work_in_step_and_one_on_wifi_has_the_layers_that_do_not_fit() -> None:
    wired = f'[[device]]\nprofile = "{PI5}"\ncount = 3\nmemory_gb = 4\n'
    fleet = parse_fleet(wired + '[[device]]\nprofile = "n100"\nlink = "wifi"', "t")
    found = forecast(shape("Qwen3-30B-A3B").demand(4), fleet, Workload())
    assert [[int(b.device, 16) for b in stage] for stage in found.route] == [[0, 1, 2], [3]]
    assert sum(part.us for part in found.parts) == pytest.approx(found.token_us, abs=10)


def test_a_device_with_two_gigabytes_helps_with_a_large_model() -> None:
    demand, three = shape("Qwen3-30B-A3B").demand(4), read_fleet(f"3x{PI5}")
    small = parse_fleet(f'[[device]]\nprofile = "{PI5}"\nmemory_gb = 2', "t")
    found, before = (forecast(demand, each, Workload(2048)) for each in (three + small, three))
    assert found.owned[3]
    assert found.prefill_us + 512 * found.token_us < before.prefill_us + 512 * before.token_us


def test_a_lost_share_is_read_as_fast_as_the_disk_is_unless_replicas_cover_it() -> None:
    text = f'[[device]]\nprofile = "{PI5}"\ncount = 2\n'
    machines = parse_fleet(f"{text}disk_mb_per_s = 50\n{text}disk_mb_per_s = 500", "t")
    slow, *_, quick = forecast(shape("Qwen3-30B-A3B").demand(4), machines, Workload()).takeovers_s
    swapped = forecast(shape("Qwen3-30B-A3B").demand(4), machines[::-1], Workload()).takeovers_s
    assert slow > 1
    assert (slow, 10 * quick) == pytest.approx((10 * swapped[0], swapped[-1]))
    assert forecast(shape("OLMoE-1B-7B").demand(4), machines, Workload()).takeovers_s == [0] * 4


def test_a_measured_share_is_what_devices_that_share_evenly_compute() -> None:
    text = f'[[device]]\nprofile = "{PI5}"\ncount = 2\nshare = 2\nshare_tokens_per_s = 20'
    found = forecast(shape("Granite-3-1B-A400M").demand(8), parse_fleet(text, "t"), Workload(1))
    computed = [part.us for part in found.parts if "bench --share 1/2" in part.source]
    assert sum(computed) == pytest.approx(50_000, rel=0.01)
