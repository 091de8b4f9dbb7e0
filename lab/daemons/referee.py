"""Judges the answers of a swarm during random faults, and after it has healed."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from lab.daemons.driver import Device, Failed
from lab.daemons.lab_swarm import ANSWER_S_MAX, Transcript, transcribe

PROMPTS = "Why is the sky blue?", "Name three colours.", "A"
TOKENS = 24


class Referee:
    """The verdict is `broken`, the list of broken promises."""

    def __init__(self, undisturbed: Device) -> None:
        first = {prompt: transcribe(undisturbed, prompt, TOKENS) for prompt in PROMPTS}
        if errors := [each.error for each in first.values() if not each.reason]:
            raise Failed(f"the undisturbed swarm did not answer: {errors}")
        self._texts = {prompt: each.text for prompt, each in first.items()}
        self._outages: dict[str, list[list[float]]] = {}
        self.counts, self.broken = Counter[str](), list[str]()

    @contextmanager
    def outage(self, device: Device) -> Iterator[None]:
        """Meanwhile this device's agent or engine is dead, which excuses its own answers."""
        self._outages.setdefault(device.name, []).append(times_s := [device.now(), math.inf])
        yield
        times_s[1] = device.now()

    def ask(self, device: Device, prompt: str) -> bool:
        """Ask while faults may be under way. Return whether the answer is complete."""
        answer = transcribe(device, prompt, TOKENS)
        self._record(self._judge(answer, prompt, device), answer, device)
        return bool(answer.reason)

    def ask_healed(self, devices: Sequence[Device]) -> None:
        """Every device must give the right answer now: nothing excuses a refusal."""
        self._outages.clear()
        for device in devices:
            answer = transcribe(device, PROMPTS[0], TOKENS)
            is_right = self._judge(answer, PROMPTS[0], device) == "right"
            self._record("right" if is_right else "NOT RIGHT AFTER HEALING", answer, device)

    def _judge(self, answer: Transcript, prompt: str, device: Device) -> str:
        """A verdict in capitals is a broken promise."""
        text, outages = self._texts[prompt], self._outages.get(device.name, ())
        if answer.text != (text if answer.reason else text[: len(answer.text)]):
            return "WRONG"
        if answer.reason:
            return "right"
        if answer.refused:
            return (
                "refused" if outages or '"message"' in answer.error else "REFUSED WITHOUT A REASON"
            )
        deaths_s = [at for at, end in outages if at <= answer.ended_s and end >= answer.began_s]
        if not deaths_s:
            return "LOST"
        has_hung = answer.ended_s - max(answer.began_s, *deaths_s) > ANSWER_S_MAX / 2
        return "HUNG" if has_hung else "lost with their device"

    def _record(self, verdict: str, answer: Transcript, device: Device) -> None:
        self.counts[verdict] += 1
        if verdict.isupper():
            self.broken.append(f"{verdict} at {device.name}: {answer.text!r} {answer.error}")
