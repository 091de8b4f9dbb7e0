"""Runs a slot's requests on the test's thread, as the scheduler's thread would."""

from queue import SimpleQueue

from msgspec.structs import replace

from coeld.engine.model.activity import Activity
from coeld.engine.serving.conversations.recall import Recall
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.jobs import JobRunner
from coeld.engine.serving.open_model import OpenModel
from coeld.wire.ipc.commands import Generate, SlotRequest
from coeld.wire.ipc.events import FinalPayload, RequestOutput
from coeld.wire.requests import GenerationRequest, OutputFormat, Relayed
from lab.engines.span_devices import PROMPT
from lab.waiting import WAIT_S


class Engine:
    def __init__(self, model: OpenModel) -> None:
        self.model, self.sent, self._calls = model, [], SimpleQueue()
        self.jobs = JobRunner(self.sent.append, self._calls.put, 0, Activity())
        self.jobs.model = model
        self.jobs.turns = TurnTracker(model.text, Recall(None, 0), False)

    def submit(self, command: SlotRequest) -> None:
        self.jobs.submit(command)
        self.step()

    def start(
        self, name: str, form: OutputFormat | None = None, inherited: tuple = (), **fields
    ) -> None:
        relayed = Relayed(context_tokens=512, image_pixels_max=0, tokens=inherited)
        ask = GenerationRequest(prompt=tuple(PROMPT), max_tokens=4, form=form, relayed=relayed)
        self.submit(Generate(0, name, replace(ask, **{"temperature": 0} | fields)))

    def step(self) -> None:
        """Wait for the next call, and run it."""
        self._calls.get(timeout=WAIT_S)()

    def end_of(self, name: str) -> FinalPayload:
        """Run calls and turns until this request has ended."""
        while not any(isinstance(each, FinalPayload) for each in self.payloads(name)):
            if self.model.scheduler.active:
                self.model.scheduler.turn()
            else:
                self.step()
        return self.payloads(name)[-1]

    def payloads(self, name: str) -> list:
        return [each.payload for each in self.sent if getattr(each, "id", None) == name]

    def having(self, kind: type) -> list[str]:
        """Return the request of each such payload, in the order in which they were sent."""
        outputs = (each for each in self.sent if isinstance(each, RequestOutput))
        return [each.id for each in outputs if isinstance(each.payload, kind)]
