"""Real daemons that compute their experts with ONNX Runtime: by choice, or after a failed check."""

import pytest

from lab.daemons.agents import Daemon, running, serving
from lab.daemons.several_models import coeld

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
BROKEN_KERNELS = """
import sys
if "coeld.engine" in sys.orig_argv:
    from coeld.engine.model.graphs import Graph
    from coeld.engine.model.native import in_use
    run = Graph.run
    Graph.run = lambda *arguments: run(*arguments) * (1 if in_use() == "plain" else -1)
"""


def daemon(folder, store, backend: str) -> Daemon:
    engine = {"backend": backend, "threads": 2}
    return Daemon(folder, store.root, memory={"budget_mb": 100}, engine=engine)


def answer(device: Daemon) -> tuple[str, int]:
    ask = {"model": "tiny", "prompt": "the", "max_tokens": 3, "temperature": 0}
    code, reply = device.request("POST", "/v1/completions", ask)
    assert code == 200, reply
    return reply["choices"][0]["text"], reply["usage"]["x_coeld"]["onnxruntime_rows"]


@pytest.mark.measured
def test_the_setting_and_a_failed_check_both_lead_to_onnx_runtime(
    tmp_path, tiny_store, capsys, monkeypatch
) -> None:
    with running(chosen := daemon(tmp_path / "a", tiny_store, "onnxruntime")):
        chosen.wait(serving)
        text, rows = answer(chosen)
        assert rows > 0
        coeld("status", "--verbose", "--socket", chosen.socket)
        assert "back end onnxruntime (CPU provider)" in " ".join(capsys.readouterr().out.split())
    (tmp_path / "sitecustomize.py").write_text(BROKEN_KERNELS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with running(broken := daemon(tmp_path / "b", tiny_store, "native")):
        broken.wait(serving)
        assert answer(broken) == (text, rows)
        status = broken.wait(lambda status: status["engine"]["backend"]["provider"] == "CPU")
        assert "ONNX Runtime computes the experts" in status["engine"]["kernels"]["warning"]
        assert "the back end of tiny is onnxruntime" in broken.log
