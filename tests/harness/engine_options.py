"""Options, a command and a request for tests that start an engine as the agent does."""

import sys

from coeld.ids import NodeId
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.requests import GenerationRequest
from tests.fakes.run_agent import FAKE_ENGINE

OPTIONS = EngineOptions(
    store_dir="/nonexistent",
    node=NodeId("a" * 16),
    swarm="s",
    host="127.0.0.1",
    port=0,
    threads=1,
    context_tokens=64,
    requests_max=1,
    call_deadline_ms=100,
    kl_budget=0.0,
    patience_s=1.5,
    calibration="/nonexistent",
)
HELLO = GenerationRequest(prompt="hello", max_tokens=9)
FAKE = (sys.executable, str(FAKE_ENGINE))
