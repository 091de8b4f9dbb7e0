"""Measures a swarm step by step, and collects the report."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import quote

from coeld.diagnosis.devices import celsius, present, primary_lots
from coeld.errors import NoModel
from coeld.host.daemon_client import converted, get_json, get_status
from coeld.ids import NodeId
from coeld.ui.swarm_report import answers, figures
from coeld.ui.swarm_report.answers import Asker, middle
from coeld.ui.swarm_report.figures import AloneTiming, Pruned, SwarmReport
from coeld.ui.swarm_report.prompts import prompts
from coeld.wire import bench
from coeld.wire.bench import BenchAnswer, DeviceFacts
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, OpenModelStatus

SOURCE_BYTES_PER_PARAMETER: Final = 2
Facts = Mapping[NodeId, DeviceFacts]


@dataclass(frozen=True, slots=True)
class Plan:
    socket: Path
    model: str
    """An empty name selects the default model."""
    prompt_tokens: int
    gen_tokens: int
    repeats: int


class Measurement:
    """Call `time_swarm`, and then add further parts to its report. All raise CoeldError."""

    def __init__(self, plan: Plan) -> None:
        """Open the model and warm the swarm up."""
        self.plan, self.prompts = plan, prompts(plan.socket, plan.model, plan.prompt_tokens)
        asker = Asker(plan.socket, plan.model, self.prompts, plan.gen_tokens)
        self._asker = replace(asker, model=asker.timed(0).model)
        self.status, self._facts = _look(plan.socket, self._asker.model)
        self._numbers: dict[NodeId, int] = {}

    @property
    def this_device(self) -> DeviceFacts:
        return self._facts[self.status.node.me]

    def time_swarm(self, alone: AloneTiming, kl_budget: float = 0) -> SwarmReport:
        """Time exact answers, and with a `kl_budget` pruned ones by turns."""
        exact: list[BenchAnswer] = []
        pruned: list[BenchAnswer] = []
        why_unpruned = ""
        for number in range(1, self.plan.repeats + 1):
            exact.append(self._asker.timed(number))
            if kl_budget and not why_unpruned:
                pruned.append(self._asker.timed(number, kl_budget))
                why_unpruned = answers.why_unpruned(pruned[-1])
        self.status, self._facts = _look(self.plan.socket, self._asker.model)
        self._numbers = _numbers(self.status, exact[-1])
        report = _report(self.plan, self.status, self._facts, exact, alone)
        if why_unpruned:
            report.pruned = Pruned(kl_budget=kl_budget, not_measured=why_unpruned)
        elif pruned:
            report.pruned = answers.pruned_of(exact, pruned, self._facts)
        return report

    def add_quality(self, report: SwarmReport) -> None:
        if (pruned := report.pruned) and not pruned.not_measured:
            pruned.quality = answers.measure_quality(self._asker, pruned.kl_budget, self._facts)

    def add_drill(self, report: SwarmReport) -> None:
        shares = {node: report.devices[at - 1].share for node, at in self._numbers.items()}
        report.drill = answers.run_drill(self._asker, shares, self._numbers, self._facts)


def _look(socket: Path, model: str) -> tuple[DaemonStatus, Facts]:
    status = get_status(socket, model=model)
    if open_model(status).name != model:
        raise NoModel(f"{model} was closed during the benchmark: run it again.")
    reply = get_json(socket, f"{bench.PATH}?model={quote(model)}")
    return status, converted(reply, dict[NodeId, DeviceFacts])


def open_model(status: DaemonStatus) -> OpenModelStatus:
    """Raises NoModel."""
    if status.node.model is None:
        raise NoModel("This device does not have the model open: measure on one that has.")
    return status.node.model


def _numbers(status: DaemonStatus, answer: BenchAnswer) -> dict[NodeId, int]:
    """Number the present devices: this one, those of the route in its order, and the others."""
    nodes = [member.node for member in present(status)]
    route = (node for stage in answer.stages for node in stage.devices if node in nodes)
    return {node: at for at, node in enumerate(dict.fromkeys([status.node.me, *route, *nodes]), 1)}


def _report(
    plan: Plan, status: DaemonStatus, facts: Facts, exact: list[BenchAnswer], alone: AloneTiming
) -> SwarmReport:
    model, routes, last = open_model(status), status.node.routes, exact[-1]
    own, stats, numbers = facts[status.node.me], status.engine.stats, _numbers(status, last)
    members = sorted(present(status), key=lambda member: numbers[member.node])
    predicted = [each.predicted_alone for each in exact if each.predicted_alone]
    alone.predicted_prefill = middle(each.prefill for each in predicted)
    alone.predicted_decode = middle(each.decode for each in predicted)
    card = get_json(plan.socket, f"/v1/models/{quote(model.name)}")
    return SwarmReport(
        coeld=status.versions.coeld,
        model=model.name,
        weights_bytes=model.trunk_bytes + routes.total * model.lot_bytes,
        source_bytes=SOURCE_BYTES_PER_PARAMETER * card["meta"]["n_params"],
        prompt_tokens=plan.prompt_tokens,
        gen_tokens=plan.gen_tokens,
        repeats=plan.repeats,
        settings=figures.UsedSettings(
            backend=own.backend.describe(),
            kv_bits=stats.kv_bits if stats else 0,
            kl_budget=own.kl_budget,
            used_gpu=any(each.done.gpu for each in exact),
            requantized_share=round(routes.requantized / routes.total, 3),
            reads_experts_from_disk=any(member.offloading for member in members),
        ),
        board=own.board,
        processor=own.processor,
        system=own.system,
        kernel=kernel_version(own.kernel),
        heat=own.heat,
        devices=[_device(numbers[m.node], m, facts.get(m.node), status) for m in members],
        links=[
            figures.Link(numbers[link.node], link.rtt_us, link.rtt_p99_us, link.mb_per_s)
            for link in status.engine.links
            if link.node in numbers
        ],
        stages=[
            figures.NumberedStage(
                each.first, each.stop, [numbers[n] for n in each.devices if n in numbers]
            )
            for each in last.stages
        ],
        ranks_by_stage=[len(stage.devices) for stage in last.stages],
        coordinator=numbers.get(last.coordinator),
        is_layout_steady=all(each.stages == last.stages for each in exact),
        alone=alone,
        swarm=answers.timing_of(exact),
        traffic=answers.traffic_of(exact, facts),
        all_reduce_wait=stats.all_reduce_wait if stats else None,
    )


def _device(
    number: int, member: MemberStatus, facts: DeviceFacts | None, status: DaemonStatus
) -> figures.Device:
    resident_mb = member.readings.resident_mb
    return figures.Device(
        number=number,
        coeld=member.coeld_version,
        asks=member.node == status.node.me,
        share=round(primary_lots(member, status) / status.node.routes.total, 3),
        budget_bytes=member.memory_budget_bytes,
        weights_bytes=facts.weights_bytes if facts else None,
        resident_bytes=None if resident_mb is None else resident_mb * 10**6,
        kernel_mb_per_s=member.kernel_mb_per_s,
        row_mb_per_s=member.row_mb_per_s,
        disk_mb_per_s=member.disk_mb_per_s,
        celsius=celsius(member, status) or None,
        gpu=member.gpu_name,
        hardware=_hardware(facts) if facts else None,
    )


def _hardware(facts: DeviceFacts) -> figures.DeviceHardware:
    return figures.DeviceHardware(
        board=facts.board,
        processor=facts.processor,
        system=facts.system,
        kernel=kernel_version(facts.kernel),
        memory_bytes=facts.memory_bytes,
        backend=facts.backend.describe(),
        kernels=facts.kernels,
        threads=facts.threads,
        throttled=[each.cause for each in facts.heat.throttled],
        open_models=facts.open_models,
    )


def kernel_version(release: str) -> str:
    """Drop the suffix, where people who build their own kernel put their name or their host's."""
    return re.split(r"[^\d.]", release)[0].rstrip(".")
