"""Runs the answers of a measurement on the daemon, and turns them into figures."""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

from msgspec import to_builtins

from coeld.errors import BadRequest, EngineGone
from coeld.host.daemon_client import converted, post_json
from coeld.ids import NodeId
from coeld.ui.swarm_report import quality
from coeld.ui.swarm_report.figures import AnswerTraffic, DrillResult, Pruned, Quality, SwarmTiming
from coeld.wire import bench
from coeld.wire.bench import BenchAnswer, BenchRequest
from coeld.wire.requests import Drill, DrillObstacle
from coeld.wire.workload import draft_outcome

PARTS: Final = {"compute": "trunk_s", "waiting": "wait_s", "network": "wire_s"}
DRILL_TOKENS: Final = 64
DRILL_AFTER_TOKENS: Final = DRILL_TOKENS // 2
DRILL_PAUSES_S: Final = 0, 1, 3, 10
"""A drill that has given way to other work is tried again after each of these pauses."""
DRILLED_HOLDERS_MAX: Final = 3
"""The drill tries this many holders before the coordinator."""
OLD_COORDINATOR: Final = "the member that coordinates the answers runs an earlier release"


@dataclass(frozen=True, slots=True)
class Asker:
    """Its methods raise CoeldError."""

    socket: Path
    model: str
    prompts: Sequence[list[int]]
    gen_tokens: int

    def timed(self, number: int, kl_budget: float = 0) -> BenchAnswer:
        """The prefill yields the first token, so `gen_tokens` further ones are decoded."""
        return self._ask(number, self.gen_tokens + 1, kl_budget=kl_budget, is_sampled=True)

    def scored(self, number: int, **fields: Any) -> BenchAnswer:
        return self._ask(number, bench.SCORED_TOKENS_MAX, is_scored=True, **fields)

    def drilled(self, drill: Drill | None) -> BenchAnswer:
        return self._ask(0, DRILL_TOKENS, drill=drill)

    def _ask(self, number: int, tokens: int, **fields: Any) -> BenchAnswer:
        prompt = tuple(self.prompts[number % len(self.prompts)])
        wanted = BenchRequest(model=self.model, prompt=prompt, tokens=tokens, **fields)
        reply = post_json(self.socket, bench.PATH, to_builtins(wanted))
        answer: BenchAnswer = converted(reply, BenchAnswer)
        return answer


def split_s(usage: Mapping[str, Any], phase: str) -> dict[str, float]:
    """Splits the time of a request's "prefill" or "decode" into its parts, from its `x_coeld`."""
    parts_s = {name: usage[f"{phase}_split"][key] for name, key in PARTS.items()}
    return parts_s | {"overhead": usage[f"{phase}_s"] - sum(parts_s.values())}


def _prefill(answer: BenchAnswer) -> float:
    return answer.done.prompt_tokens / answer.done.prefill_s


def _decode(answer: BenchAnswer) -> float:
    return (answer.done.completion_tokens - 1) / answer.done.decode_s


def middle(values: Iterable[float]) -> float | None:
    """Return the rounded median, or None if there are no values."""
    found = [*values]
    return round(median(found), 2) if found else None


def timing_of(answers: Sequence[BenchAnswer]) -> SwarmTiming:
    """The parts of a token's time are those of the answer with the median speed, so they add up."""
    typical = sorted(answers, key=_decode)[len(answers) // 2].done
    acceptance, gain = draft_outcome(typical.decode_split, typical.decode_s)
    parts_s, steps = split_s(to_builtins(typical), "decode"), typical.completion_tokens - 1
    token_ms = {name: round(1000 * took_s / steps, 2) for name, took_s in parts_s.items()}
    return SwarmTiming(
        prefill_tokens_per_s=middle(map(_prefill, answers)),
        decode_tokens_per_s=middle(map(_decode, answers)),
        predicted_prefill=middle(each.predicted.prefill for each in answers if each.predicted),
        predicted_decode=middle(each.predicted.decode for each in answers if each.predicted),
        draft_acceptance=round(acceptance, 2),
        draft_gain=round(gain, 2),
        compute_ms=token_ms["compute"],
        waiting_ms=token_ms["waiting"],
        network_ms=token_ms["network"],
        overhead_ms=token_ms["overhead"],
    )


def traffic_of(answers: Sequence[BenchAnswer], current: Collection[NodeId]) -> AnswerTraffic:
    """Only the `current` devices, which run this release, count what they send."""
    stages = (stage for answer in answers for stage in answer.stages)
    nodes = {each.coordinator for each in answers}.union(*(stage.devices for stage in stages))
    if not nodes.issubset(current):
        return AnswerTraffic(
            not_measured="a member on an earlier release does not count what it sends"
        )

    def mean(key: str) -> int:
        return round(fmean(each.done.wire[key] for each in answers))

    activations, copies = mean("activation_bytes"), mean("kv_copy_bytes")
    return AnswerTraffic(
        total_bytes=activations + copies, activation_bytes=activations, kv_copy_bytes=copies
    )


def why_unpruned(answer: BenchAnswer) -> str:
    """Return "" if the prompt was pruned. The engine's reasons quote nothing."""
    pruning = answer.done.pruning or {}
    return "" if pruning.get("pruned") else str(pruning.get("reason") or "the KL budget is 0")


def pruned_of(
    exact: Sequence[BenchAnswer], pruned: Sequence[BenchAnswer], current: Collection[NodeId]
) -> Pruned:
    """Each pruned answer ran just after the exact one at its index."""

    def gain(speed: Callable[[BenchAnswer], float]) -> float | None:
        return middle(speed(b) / speed(a) for a, b in zip(exact, pruned, strict=True))

    saved, rows = (sum(a.done.wire[k] for a in pruned) for k in ("pruned_pairs", "exact_pairs"))
    return Pruned(
        kl_budget=pruned[0].done.wire["kl_budget"],
        prefill_tokens_per_s=middle(map(_prefill, pruned)),
        decode_tokens_per_s=middle(map(_decode, pruned)),
        prefill_gain=gain(_prefill),
        decode_gain=gain(_decode),
        expert_rows_saved=round(saved / rows, 3) if rows else None,
        traffic=traffic_of(pruned, current),
    )


def measure_quality(asker: Asker, kl_budget: float, current: Collection[NodeId]) -> Quality:
    """Dictate each exact answer to a request with the budget, and compare their predictions."""
    pairs: list[tuple[quality.Prediction, quality.Prediction]] = []
    for number in range(len(asker.prompts)):
        exact = asker.scored(number)
        pruned = asker.scored(number, kl_budget=kl_budget, dictated=tuple(exact.tokens))
        if pruned.coordinator not in current:
            return Quality(not_measured=OLD_COORDINATOR)
        if why := why_unpruned(pruned):
            return Quality(not_measured=why)
        pairs += zip(map(dict, exact.logprobs), map(dict, pruned.logprobs), strict=True)
    return quality.compared(pairs)


def run_drill(
    asker: Asker,
    shares: Mapping[NodeId, float],
    numbers: Mapping[NodeId, int],
    current: Collection[NodeId],
) -> DrillResult:
    """Leave out the largest holder that can be replaced at once, and the coordinator last."""
    if len(numbers) < 2:
        return DrillResult(not_measured="the swarm has only one device")
    whole = asker.drilled(None)
    if whole.coordinator not in current:
        return DrillResult(not_measured=OLD_COORDINATOR)
    holders = {node for stage in whole.stages for node in stage.devices if node in numbers}
    others = sorted(holders - {whole.coordinator}, key=lambda n: (-shares[n], numbers[n]))
    nodes = others[:DRILLED_HOLDERS_MAX]
    if numbers.keys() <= {*current}:  # an earlier release would go on using the coordinator
        nodes.append(whole.coordinator)
    why = "a member that might take over runs an earlier release"
    for at, node in enumerate(nodes):
        answer = _when_idle(asker, Drill(node, DRILL_AFTER_TOKENS))
        if isinstance(answer, BenchAnswer):
            both = zip(whole.tokens, answer.tokens, strict=False)
            return DrillResult(
                left_out=numbers.get(node),
                was_coordinator=node == whole.coordinator,
                after_tokens=DRILL_AFTER_TOKENS,
                tokens=len(whole.tokens),
                equal_tokens=len([*takewhile(lambda pair: pair[0] == pair[1], both)]),
                is_same_text=answer.tokens == whole.tokens,
                pause_s=round(sum(answer.done.stalls), 3),
                passed_over=[numbers[each] for each in nodes[:at]],
            )
        if (why := answer) == DrillObstacle.BUSY.value:
            break
    return DrillResult(not_measured=why)


def _when_idle(asker: Asker, drill: Drill) -> BenchAnswer | str:
    """Return the answer, or why there is none."""
    for pause_s in DRILL_PAUSES_S:
        time.sleep(pause_s)
        try:
            answer = asker.drilled(drill)
        except EngineGone:
            return "no other member could continue the answer"
        except BadRequest as exc:
            if (obstacle := DrillObstacle.__members__.get(exc.code or "")) is None:
                raise
            if obstacle is not DrillObstacle.BUSY:
                return str(obstacle.value)
        else:
            return answer if answer.done.stalls else OLD_COORDINATOR
    return str(DrillObstacle.BUSY.value)
