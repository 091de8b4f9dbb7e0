"""A real engine with recurrent layers, and a template that drops a finished turn's reasoning."""

import pytest

from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.chat_models import REWRITING, passage
from tests.harness.engine import Engine


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    root = tmp_path_factory.mktemp("rewriting")
    source = write_hybrid(root / "model", "qwen3_5_moe")
    (source / "chat_template.jinja").write_text(REWRITING.replace("SWITCH", "false"))
    import_file(store := Store(root / "store"), source, "tiny")
    engine = Engine(store.root, context=4096)
    engine.say("open", model="tiny", hash="")
    engine.hear("opened")
    engine.load(store.manifest("tiny").demand().lots())
    engine.hear("loaded")
    yield engine
    engine.close()


def answer(engine: Engine, *messages: dict) -> tuple[str, dict]:
    return engine.answer("r", prompt=None, messages=messages, effort="none", cache_prompt=True)


def test_the_second_conversation_shares_a_system_prompt_that_differs_at_its_end(engine) -> None:
    def ask(room: str, words: int) -> dict:
        system = {"role": "system", "content": f"{passage('s', 200)} You are in the {room}."}
        return answer(engine, system, {"role": "user", "content": passage("u", words)})[1]

    ask("hall", 150)
    done = ask("attic", 0)
    assert done["prompt_tokens"] - done["cached_tokens"] < PAGE_TOKENS


def test_a_rewritten_turn_is_prefilled_while_the_engine_is_idle(engine) -> None:
    history = [
        {"role": "user", "content": "Read my note."},
        {"role": "assistant", "content": "", "calls": [{"id": "1", "name": "read"}]},
        {"role": "tool", "content": passage("r", 200), "call_id": "1"},
    ]
    before = engine.stats()["kv_bytes"]
    text, _ = answer(engine, *history)
    answered = engine.stats()["kv_bytes"]
    twice = answered + (answered - before) // 2
    engine.stats_when(lambda stats: stats["kv_bytes"] > twice and not stats["requests"])
    history += [{"role": "assistant", "content": text}, {"role": "user", "content": "Thanks."}]
    _, done = answer(engine, *history)
    assert done["prompt_tokens"] - done["cached_tokens"] < PAGE_TOKENS
