"""A conversation gives the same prompt in every protocol, with all its texts apart."""

import re
from random import Random

import pytest

from coeld.engine.serving.text.prompts import prompt_for
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.tiny_vision import IMAGES, write_seeing
from lab.sizes import sized
from tests.harness.chat_models import CONTEXT, NAMES
from tests.harness.protocols import BODIES, exchange_of, random_conversation

WORD = re.compile(r"q\d+q")


def check(text: ModelText, seed: int, images=()) -> None:
    turns, tools = random_conversation(Random(seed), images)
    asks = {
        protocol: exchange_of(protocol, body(turns, tools, seed % 2 == 0)).parsed.asks[0]
        for protocol, body in BODIES.items()
    }
    prompts = {protocol: prompt_for(text, ask, CONTEXT) for protocol, ask in asks.items()}
    thoughts = [word for turn in turns for word in turn.thoughts]
    for protocol, ask in asks.items():
        where = f"seed={seed}, {protocol}"
        assert prompts[protocol].tokens == prompts["chat"].tokens, where
        assert [*ask.images.values()] == [*asks["chat"].images.values()], where
        # Whether earlier reasoning is shown is the template's choice.
        assert " ".join(one.reasoning for one in ask.messages).split() == thoughts, where
    source = prompts["chat"].source
    assert sum(map(source.count, asks["chat"].images)) == sum(len(turn.images) for turn in turns)
    assert "qq" not in source, f"seed={seed}: texts are glued"
    shown = WORD.findall(source)
    for turn in turns:
        for words in turn.texts, [arguments["x"] for *_, arguments in turn.calls]:
            assert [word for word in shown if word in words] == words, f"seed={seed}, {turn}"


@pytest.mark.parametrize("name", NAMES)
def test_all_protocols_give_the_same_prompt(family, name: str) -> None:
    first = 100 * NAMES.index(name)
    for seed in range(first, first + sized(4, 8)):
        check(family(name), seed)


@pytest.fixture(scope="module")
def seeing(tmp_path_factory) -> ModelText:
    folder = tmp_path_factory.mktemp("seeing")
    source, store = write_seeing(folder / "tiny", "idefics3"), Store(folder / "store")
    bits = "--bits", "32", "--trunk-bits", "32"
    assert main(["model", "add", str(source), *bits, "--store", str(store.root)]) == 0
    return ModelText(store.manifest("tiny"), store)


def test_all_protocols_give_the_same_prompt_with_images(seeing) -> None:
    for seed in range(12):
        check(seeing, seed, IMAGES)
