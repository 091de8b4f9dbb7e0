"""How many files a chat request crosses: a reader has to follow it through all of them."""

import subprocess
from functools import partial

from tests.harness.crossed import crossed, environment
from tests.harness.engine import Engine

FILES_MAX = 13


def test_a_chat_request_on_one_device_crosses_few_files_of_the_engine(
    tiny_store, tiny, tmp_path
) -> None:
    start = partial(subprocess.Popen, env=environment(tmp_path))
    engine = Engine(tiny_store.root, start=start)
    try:
        engine.hear("ready")
        engine.say("open", model="tiny", hash="")
        engine.hear("opened")
        engine.say("load", lots=tiny.demand().lots(), narrow=False)
        engine.hear("loaded")
        engine.stats_when(lambda stats: stats["steps"] == "1 graph, 0 cuts")
        engine.answer("first", prompt="it makes what all go on with")
        ask = partial(engine.answer, "second", cache_prompt=True)
        files = crossed(tmp_path, engine.process.pid, ask, ("MainThread", "scheduler"))
    finally:
        engine.close()
    print("\n".join(files))
    assert len(files) <= FILES_MAX, files
