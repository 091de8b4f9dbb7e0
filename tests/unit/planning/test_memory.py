"""A plan counts KV cache, its copies and buffers as the engine does, and beside the budget."""

import json
from dataclasses import replace

import pytest

from coeld.engine.model.kv_cache.page_format import OS_PAGE
from coeld.host.memory import RESERVE_BYTES
from coeld.importing.sources.catalogue import lookup
from coeld.planning import memory
from coeld.planning.fleet import parse_fleet, read_fleet
from coeld.planning.forecast import Workload, choose_width, forecast, lacking
from coeld.sizing.facts import buffer_bytes
from coeld.sizing.kv_bits import bytes_in
from coeld.ui.cli import main
from coeld.wire.workload import WorkloadSummary
from lab.engines.span_devices import HIGH, LOW, A, B, Device, gathered
from tests.harness.shapes import PI5, PLAN_QWEN, QWEN, shape


def test_the_ranks_of_a_group_allocate_what_is_planned(tiny, tiny_store) -> None:
    two = gathered([Device(tiny, tiny_store, A, LOW), Device(tiny, tiny_store, B, HIGH)])
    try:
        two[0].ask(1, range(3, 3 + 120), cache_prompt=True)
        allocated = sum(each.model.kv.bytes for each in two)
    finally:
        for each in two:
            each.close()
    demand = tiny.demand()
    per_token = bytes_in(demand.kv_bits, demand.kv_bytes_per_token, tiny.shape.head_dim)
    slack = 2 * 2 * (demand.layers + 2) * OS_PAGE  # ranks, pages; header and rounding
    assert 0 <= allocated - 128 * per_token <= slack


def test_ranks_share_the_kv_cache_and_the_copies_of_it() -> None:
    demand = replace(QWEN.quantized_demand("Q4_0"), kv_bits=16)
    plan = forecast(demand, read_fleet(f"4x{PI5}"), Workload())
    assert {m.cache.per_token for m in plan.memories} == {24_576}
    assert sum(m.standby.per_token for m in plan.memories) == demand.kv_bytes_per_token
    assert plan.protected_tokens >= 20_000
    short, protected, longest = plan.losses
    assert {each.recomputed_tokens for each in plan.losses} == {64}
    assert short.copies_s == protected.copies_s == 0 < longest.copies_s
    assert short.recompute_s < protected.recompute_s < longest.recompute_s
    for machine, each in zip(plan.machines, plan.memories, strict=True):
        assert each.weights <= machine.budget_bytes
        assert each.spare >= RESERVE_BYTES - demand.overhead_bytes(asked=True)


def test_pipeline_stages_cache_their_layers_and_each_has_one_copy() -> None:
    demand = QWEN.demand(4, 4)
    machines = [replace(machine, link="wifi") for machine in read_fleet(f"4x{PI5}")]
    memories = forecast(demand, machines, Workload()).memories
    assert sum(each.cache.per_token for each in memories) == demand.kv_bytes_per_token
    assert sum(each.standby.per_token for each in memories) == demand.kv_bytes_per_token


def test_a_context_within_the_reserve_takes_nothing_from_the_weights() -> None:
    demand, (machine,) = shape("OLMoE-1B-7B").demand(4), read_fleet(PI5)
    exact = [replace(machine, budget_bytes=demand.trunk_bytes + demand.bytes_of(demand.all_lots))]
    assert lacking(demand, exact, 4096) == 0
    assert forecast(demand, exact, Workload(context_tokens=4096)).fits


def test_as_many_tokens_fit_as_the_plan_says_and_no_more() -> None:
    demand, machines = QWEN.quantized_demand("Q4_0"), read_fleet(f"4x{PI5}")
    most = memory.cached_tokens(forecast(demand, machines, Workload()).memories)
    full, over = (forecast(demand, machines, Workload(context_tokens=n)) for n in (most, most + 1))
    assert (full.fits, over.fits) == (True, False)
    assert memory.copied_tokens(full.memories, most) == 0, "copies give way"


@pytest.mark.parametrize("pis", [1, 2])
def test_with_experts_on_disk_the_figures_of_memory_agree(pis) -> None:
    plan = forecast(QWEN.quantized_demand("Q4_K_M"), read_fleet(f"{pis}x{PI5}"), Workload())
    assert plan.resident
    tokens = plan.request_tokens
    assert memory.cached_tokens(plan.memories) >= tokens
    for each in plan.memories:
        others = each.buffers + each.tokenizer + each.cache.bytes(tokens) + each.copies(tokens)
        assert each.held_weights(tokens) + others <= each.available


def test_a_long_context_makes_the_plan_take_fewer_bits() -> None:
    known, machines = shape("OLMoE-1B-7B"), read_fleet(f"2x{PI5}")
    assert [choose_width(known, machines, tokens, 8) for tokens in (2048, 80_000)] == [8, 4]


def test_a_device_whose_memory_is_not_known_is_judged_by_its_budget_alone() -> None:
    larger = parse_fleet(f'[[device]]\nprofile = "{PI5}"\nbudget_mb = 30000', "t")
    assert forecast(QWEN.demand(4), larger, Workload(context_tokens=10**6)).fits


def test_the_command_shows_memory_and_what_to_do_when_the_context_is_too_long(capsys) -> None:
    assert main([*PLAN_QWEN, "--quant", "q4_0", "--json"]) == 0
    reported = json.loads(capsys.readouterr().out)
    assert (reported["quant"], reported["slices"], reported["stripes"]) == ("Q4_0", 1, 4)
    assert reported["kv_cache_tokens"] >= reported["request_tokens"] > reported["context_tokens"]
    with_rope_and_counts = 2048 * (12_800 + 512) + 32 * 16_384  # 48 * 2 * 132, in whole OS pages
    assert reported["devices"][0]["kv_cache_bytes"] == with_rope_and_counts
    assert reported["protected_tokens"] == reported["kv_cache_tokens"]
    assert reported["kv_cache_tokens_with_saved_inputs"] < reported["kv_cache_tokens"]
    assert {"context_tokens", "recomputed_tokens", "recompute_s"} < reported["losses"][0].keys()
    assert main([*PLAN_QWEN, "--quant", "q4_0"]) == 0
    assert "with a context of 40,960 tokens" in capsys.readouterr().out
    long = [*PLAN_QWEN, "--quant", "Q4_0", "--context-tokens", "100000", "--kv-bits", "16"]
    assert main(long) == 3
    said = " ".join(capsys.readouterr().out.split())
    assert "KV copies" in said
    assert "the weights fit" in said
    assert main([*long, "--budget-mb", "4500"]) == 0


@pytest.mark.parametrize(
    "name", ["qwen3-30b-a3b", "llama-3.2-3b-instruct", "olmoe-1b-7b", "qwen3-4b-instruct-2507"]
)
def test_a_q4_k_m_file_is_planned_with_its_size(capsys, tmp_path, name) -> None:
    where = "--devices", f"4x{PI5}", "--store", str(tmp_path), "--json"
    assert main(["plan", "--model", name, "--quant", "Q4_K_M", *where]) == 0
    planned = json.loads(capsys.readouterr().out)["weights_bytes"]
    assert planned == pytest.approx(lookup(name).installed_bytes, rel=0.04)


def test_the_types_in_the_names_of_files_are_ordered_by_size(capsys) -> None:
    names = "q3_k_s", "Q3_K_M", "Q4_K_S", "ud-q4_k_xl", "Q5_K_S", "Q5_K_M", "Q6_K"
    sizes = [QWEN.quantized_demand(name.upper()).lot_bytes for name in names]
    assert sizes == sorted(set(sizes))
    assert main(["plan", "--model", "Llama-3.2-3B", "--devices", PI5, "--quant", "ud-q4_k_xl"]) == 0
    assert "UD-Q4_K_XL" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main([*PLAN_QWEN, "--quant", "Q4_0_M"])
    assert "choose from Q8_0" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "said"),
    [(["--bits", "4"], "leave --bits"), (["--model", "SmolLM2-135M"], "multiples of 256")],
)
def test_a_type_that_cannot_be_is_refused(capsys, tmp_path, words, said) -> None:
    assert main([*PLAN_QWEN, "--store", str(tmp_path), "--quant", "Q4_K", *words]) == 1
    assert said in capsys.readouterr().err


def test_the_attention_of_a_standby_whose_experts_stay_on_disk_counts_as_weights() -> None:
    demand = replace(shape("OLMoE-1B-7B").quantized_demand("Q4_0"), context_max=512)
    machines = [replace(each, budget_bytes=1_200_000_000) for each in read_fleet(f"4x{PI5}")]
    plan = forecast(demand, machines, Workload(context_tokens=512))
    assert all(plan.cold)
    for used, held, cold in zip(plan.memories, plan.held, plan.cold, strict=True):
        resident = demand.trunk_bytes + demand.bytes_of(held)
        assert used.weights == resident + cold.bit_count() * demand.carried_bytes <= 1.2e9


def test_with_stripes_the_busiest_of_four_reads_about_a_quarter_of_the_experts() -> None:
    whole, striped = (QWEN.quantized_demand("Q4_0", slices) for slices in (1, None))
    assert striped.lots() == whole.lots()
    all_us = 48 * 8 * striped.expert_bytes / read_fleet(PI5)[0].kernel_mb_per_s
    plans = (forecast(demand, read_fleet(f"4x{PI5}"), Workload()) for demand in (whole, striped))
    before, after = (part.us / all_us for p in plans for part in p.parts if part.what == "experts")
    assert before > 0.31
    assert 0.25 <= round(after, 4) < 0.26


def planned(name: str, fleet: str, **changes):
    """Plan for prompts that make every device worth a stage, also over Wi-Fi."""
    usage = Workload(summary=WorkloadSummary(2048, 512))
    machines = [replace(machine, **changes) for machine in read_fleet(fleet)]
    return forecast(shape(name).quantized_demand("Q4_0"), machines, usage)


@pytest.mark.parametrize("link", ["ethernet", "wifi"])
@pytest.mark.parametrize(("name", "least"), [("Gemma-4-26B-A4B", 65_536), (QWEN.name, 32_768)])
def test_four_pis_pool_their_context_and_standby_lots_leave_room_for_it(name, least, link) -> None:
    plan = planned(name, f"4x{PI5}", link=link)
    in_16_bits, in_8_bits = plan.layout.context_tokens
    assert least <= in_16_bits <= min(in_8_bits, memory.cached_tokens(plan.memories))
    assert all(held != owned for held, owned in zip(plan.held, plan.owned, strict=True))
    for each in plan.memories:
        used = (
            each.weights
            + plan.demand.overhead_bytes(each.tokenizer > 0)
            + each.cache.bytes(in_16_bits)
        )
        assert each.available - used >= buffer_bytes(plan.demand)  # free during a prefill


def test_each_further_device_lengthens_the_context() -> None:
    lengths = [planned("Llama-3.2-3B", f"{n}x{PI5}").layout.context_tokens[0] for n in (1, 2, 4)]
    assert lengths == sorted(set(lengths))


def test_the_tokenizers_peak_counts_on_the_asked_device_only() -> None:
    plan = planned("Gemma-4-26B-A4B", f"4x{PI5}")
    peaks_mb = {at: each.tokenizer // 10**6 for at, each in enumerate(plan.memories)}
    assert (peaks_mb.pop(plan.asker), {*peaks_mb.values()}) == (576, {0})
