"""Turns a device's timed passes into the speeds that it offers. Pure.

For each model, and for decode and prefill apart, a device offers:

| the device | offers |
|---|---|
| has computed | the median of its last samples |
| has not, but others have | its calibrated speed, times the median of their corrections |
| is on *trial* | the best that it has delivered, or that another device's correction promises |

So a device does not look better because it is idle. But one that the swarm passes over would never
be measured again, so it goes on trial at growing intervals, which only count while others work. A
trial ends as soon as the device measures no faster than before, or as fast as it offers. A speed in
between may be that of a recovered device in a brief disturbance, so it takes SAMPLES_MAX samples.

The `Pace` multiplies these speeds. Samples are ignored while it is reduced, so no slowdown counts
twice.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from statistics import geometric_mean, median, median_low
from typing import Final

from coeld.ids import ModelHash
from coeld.sizing.facts import FULL_PACE
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.perception.thresholds import moved
from coeld.swarm.slot import Slot
from coeld.wire.copying import updated
from coeld.wire.delivery import NO_DELIVERY, PERCENT_MAX, Delivery, LearnedSpeed
from coeld.wire.health import GOOD_SERVICE_S
from coeld.wire.ipc.node import PassesTimed
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")
SAMPLES_MIN: Final = 10
SAMPLES_MAX: Final = 200
"""These span 150 s of work or more, so a disturbance of a minute does not move the median."""
BAND: Final = 1 / 1.07, 1.07
"""Smaller changes are not offered."""
WORKING_S: Final = 60.0
"""A device counts as working for this long after a sample."""
TRIAL_WAITS_S: Final = 120.0, 3600.0, 6 * 3600.0, 24 * 3600.0
"""A device is passed over for so long before its first, second, third and any later trial. A
restart, or an hour of work, begins this anew."""
TRIAL_S: Final = 900.0
"""A trial lasts at most this long, which is enough for a round and for loading its weights."""
MODELS_MAX: Final = 16
UNMEASURED: Final = LearnedSpeed(), LearnedSpeed()


class PhaseSpeed:
    """Learns the speed of decode or of prefill."""

    def __init__(self, learned: LearnedSpeed) -> None:
        self.learned = learned
        self.is_on_trial = False
        self._samples = deque[int](maxlen=SAMPLES_MAX)
        self._undecided = range(0)
        """A trial goes on while the median is one of these speeds."""

    def add(self, mb_per_s: int) -> bool:
        """Return whether this sample has changed the offer."""
        self._samples.append(mb_per_s)
        if len(self._samples) < SAMPLES_MIN:
            return False
        usual = median_low(self._samples)
        is_decided = usual not in self._undecided or len(self._samples) == SAMPLES_MAX
        if self.is_on_trial and is_decided:
            self.is_on_trial = False
        elif not moved(self.learned.usual, usual, *BAND):
            return False
        self.learned = LearnedSpeed(usual, max(usual, self.learned.best))
        return True

    def offer(self, calibrated: int, others_percent: Sequence[int]) -> int:
        expected = self.learned.usual or calibrated * median(others_percent or [100]) / 100
        if self.is_on_trial:
            promised = calibrated * max(others_percent, default=0) / 100
            expected = max(expected, self.learned.best or calibrated, promised)
        return max(1, round(expected))

    def begin_trial(self, calibrated: int, others_percent: Sequence[int]) -> None:
        """No trial begins if it would offer nothing better."""
        before, self.is_on_trial = self.offer(calibrated, others_percent), True
        offered = self.offer(calibrated, others_percent)
        self.is_on_trial = moved(before, offered, *BAND)
        if self.is_on_trial:
            self._samples.clear()
            self._undecided = range(round(before * BAND[1]), round(offered * BAND[0]))

    def percent(self, calibrated: int) -> int:
        usual = self.learned.usual
        return usual and min(PERCENT_MAX, max(1, round(100 * usual / calibrated)))


class ModelSpeeds:
    """Holds what this device has learned with one model, and times its trials."""

    def __init__(self, learned: tuple[LearnedSpeed, LearnedSpeed] = UNMEASURED) -> None:
        self.decode, self.prefill = self.phases = PhaseSpeed(learned[0]), PhaseSpeed(learned[1])
        self.sampled_at = -NEVER
        self.is_working = False
        self.due = NEVER
        self._at = 0.0
        self._is_waiting = False
        self._waited_s = 0.0
        """The wait for the next trial, or the present trial, has lasted this long."""
        self._was_on_trial = False
        self._trials, self._worked_s = 0, 0.0

    @property
    def is_on_trial(self) -> bool:
        return self.decode.is_on_trial or self.prefill.is_on_trial

    def update(
        self, calibrated: Sequence[int], others: Sequence[Delivery], is_slowed: bool, now: float
    ) -> None:
        """Begin or end a trial. A slowed device waits for its `Pace` to recover first."""
        elapsed_s, self._at = now - self._at, now
        self._waited_s += elapsed_s if self._is_waiting else 0
        self._worked_s += elapsed_s if self.is_working else 0
        self.is_working = now < self.sampled_at + WORKING_S
        if self._worked_s >= GOOD_SERVICE_S:
            self._trials = 0
        if self._was_on_trial:
            if self._waited_s >= TRIAL_S or not self.is_on_trial:
                self.decode.is_on_trial = self.prefill.is_on_trial = False
                self._waited_s = 0.0
        elif self.is_working or is_slowed:
            self._waited_s = 0.0
        elif self._waited_s >= self._wait_s():
            self._begin_trial(calibrated, others)
        self._was_on_trial = self.is_on_trial
        others_work = any(each.is_working for each in others)
        if self.is_on_trial:
            self._is_waiting = others_work or self.is_working
        else:
            self._is_waiting = others_work and not (self.is_working or is_slowed)
        left_s = (TRIAL_S if self.is_on_trial else self._wait_s()) - self._waited_s
        self.due = min(
            now + max(1.0, left_s) if self._is_waiting else NEVER,
            self.sampled_at + WORKING_S if self.is_working else NEVER,
        )

    def offers(self, calibrated: Sequence[int], others: Sequence[Delivery]) -> list[int]:
        return [p.offer(calibrated[at], _percents(others, at)) for at, p in enumerate(self.phases)]

    def delivery(self, calibrated: Sequence[int]) -> Delivery | None:
        percents = self.decode.percent(calibrated[0]), self.prefill.percent(calibrated[1])
        found = Delivery(*percents, self.is_working, self.is_on_trial)
        return None if found == NO_DELIVERY else found

    def _wait_s(self) -> float:
        return TRIAL_WAITS_S[min(self._trials, len(TRIAL_WAITS_S) - 1)]

    def _begin_trial(self, calibrated: Sequence[int], others: Sequence[Delivery]) -> None:
        for at, phase in enumerate(self.phases):
            phase.begin_trial(calibrated[at], _percents(others, at))
        self._waited_s = 0.0
        if self.is_on_trial:
            self._trials, self._worked_s = self._trials + 1, 0.0


def _percents(others: Sequence[Delivery], phase: int) -> list[int]:
    return [each.percents[phase] for each in others if each.percents[phase]]


class DeliveredSpeeds:
    """Writes this device's speeds into its record. With several open models, it offers the mean."""

    def __init__(self, perception: Perception, slots: Sequence[Slot]) -> None:
        self._perception, self._slots = perception, slots
        self._calibrated = 0, 0
        self._models: dict[ModelHash, ModelSpeeds] = {}
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""

    def restore(self, saved: Mapping[ModelHash, tuple[LearnedSpeed, LearnedSpeed]]) -> None:
        self._models = {model: ModelSpeeds(each) for model, each in saved.items()}

    def as_calibrated(self, record: DeviceRecord) -> DeviceRecord:
        return updated(
            record, kernel_mb_per_s=self._calibrated[0], row_mb_per_s=self._calibrated[1]
        )

    def calibrate(self, record: DeviceRecord) -> DeviceRecord:
        """Take the calibrated speeds from this record, and return it with the offered ones."""
        self._calibrated = record.kernel_mb_per_s, record.row_mb_per_s
        return self._corrected(record)

    def add(self, timed: PassesTimed, now: float) -> bool:
        """Return whether `update` is due because of this sample."""
        if (model := self._slots[timed.slot].record.hash) is None:
            return False
        speeds = self._of(model)
        speeds.sampled_at, is_news = now, not speeds.is_working
        if self._perception.me.pace == FULL_PACE:
            is_news |= bool(timed.decode_mb_per_s) and speeds.decode.add(timed.decode_mb_per_s)
            is_news |= bool(timed.prefill_mb_per_s) and speeds.prefill.add(timed.prefill_mb_per_s)
        return is_news

    def update(self, now: float) -> None:
        """Advertise the present offer."""
        is_slowed, calibrated = self._perception.me.pace != FULL_PACE, self._divisors()
        others = {self._of(model): found for model, found in self._others().items()}
        for speeds in self._models.values():
            speeds.update(calibrated, others.get(speeds, ()), is_slowed, now)
        self.due = min((each.due for each in self._models.values()), default=NEVER)
        for slot in self._slots:
            if (model_hash := slot.record.hash) is not None:
                delivery = self._of(model_hash).delivery(calibrated)
                slot.advertise(updated(slot.record, delivery=delivery), urgent=False)
        self._perception.advertise(self._corrected(self._perception.me))

    def _divisors(self) -> tuple[int, int]:
        """A speed that is not calibrated counts as 1, and is not offered."""
        return max(1, self._calibrated[0]), max(1, self._calibrated[1])

    def _of(self, model: ModelHash) -> ModelSpeeds:
        if model not in self._models:
            if len(self._models) >= MODELS_MAX:
                in_use = {slot.record.hash for slot in self._slots}
                closed = (each for each in self._models if each not in in_use)
                del self._models[min(closed, key=lambda each: self._models[each].sampled_at)]
            self._models[model] = ModelSpeeds()
        return self._models[model]

    def _others(self) -> dict[ModelHash, list[Delivery]]:
        """Return what the other devices deliver with each model that is open here."""
        return {
            model: [
                offer.model.delivery
                for offer in slot.offers()[1:]
                if offer.model.delivery and offer.model.hash == model
            ]
            for slot in self._slots
            if (model := slot.record.hash) is not None
        }

    def _corrected(self, record: DeviceRecord) -> DeviceRecord:
        calibrated, others = self._divisors(), self._others()
        offers = [self._of(model).offers(calibrated, others[model]) for model in others]
        by_phase = zip(*offers or [[*calibrated]], strict=True)
        decode, prefill = (round(geometric_mean(each)) for each in by_phase)
        return updated(
            record,
            kernel_mb_per_s=self._calibrated[0] and decode,
            row_mb_per_s=self._calibrated[1] and prefill,
        )

    def learned(self) -> dict[ModelHash, tuple[LearnedSpeed, LearnedSpeed]]:
        learned = {name: (m.decode.learned, m.prefill.learned) for name, m in self._models.items()}
        return {name: each for name, each in learned.items() if each != UNMEASURED}
