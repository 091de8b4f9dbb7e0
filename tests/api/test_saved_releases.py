"""The state directory and the store of a member, as each release wrote them, still open whole.

`tests/samples/release-*` are never regenerated. Their keys were made for this test and protect
nothing. Each comes from the device attic, in a swarm with kitchen.
"""

import json
import shutil
from pathlib import Path

import pytest

from coeld import state_files
from coeld.agent.api.server.keys import Keys
from coeld.agent.shared_state.alias_file import read_aliases
from coeld.agent.shared_state.replica import Replica
from coeld.store.store import Store
from coeld.swarm.table.aliases import defaults_of, with_fallbacks
from lab.daemons.agents import Daemon, running, serving

SAMPLES = sorted((Path(__file__).parents[1] / "samples").glob("release-*"))
pytestmark = pytest.mark.swarm


def has_loaded(status: dict) -> bool:
    """A fallback that has loaded first answers until the better target has, too."""
    return serving(status) and all(model["state"] != "loading" for model in status["models"])


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.name)
def test_a_member_keeps_its_identity_swarm_keys_models_and_aliases(sample: Path, tmp_path) -> None:
    expected = json.loads((sample / "expected.json").read_text())
    folder = shutil.copytree(sample, tmp_path / "attic")
    identity = json.loads(state_files.read(folder / "state/identity.json", json.loads))
    identity["home"] = [str((folder / "state").stat().st_ino)]  # or it would count as a clone
    state_files.write(folder / "state/identity.json", json.dumps(identity).encode())
    device = Daemon(folder, folder / "store", engine={"threads": 1}, network={"host": "localhost"})
    with running(device):
        status = device.wait(has_loaded)
        asked = {"model": "house", "prompt": "One two three", "max_tokens": 8}
        reply = device.request("POST", "/v1/completions", asked)[1]
        tokens = device.request("POST", "/tokens/list", {})[1]
    assert status["node"]["me"] == expected["node"]
    assert "kitchen" in {member["name"] for member in status["network"]["members"]}
    assert status["storage"]["damaged"] == []
    text = reply["choices"][0]["text"]
    assert text.rstrip("\ufffd") == expected["text"]  # those releases dropped a broken end
    assert expected["token"] in json.dumps(tokens)

    keys = Keys(Replica(folder / "state"), share=None)
    rights = {name: (keys.opens(key), keys.owns(key)) for name, key in expected["keys"].items()}
    assert rights == {"phone": (True, False), "laptop": (True, True), "guest": (False, False)}

    store = Store(folder / "store")
    aliases = read_aliases(store)
    assert (status["engine"]["model"], store.names()) == ("tiny", ["small", "tiny"])
    assert defaults_of(aliases, "house", "tiny").given()["system"] == "Be brief."
    has_fallbacks = sample.name != "release-0.4.0"
    assert with_fallbacks(aliases) == ({"house": ("tiny", "small")} if has_fallbacks else {})
