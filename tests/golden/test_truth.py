"""The imported real model against a slow fp32 reference that reads the same source by itself.

What may differ: weights rounded to int8, activations rounded to int8 per block.
"""

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.serving.bench.measure import logits_of, perplexity
from coeld.engine.serving.open_model import ALONE as ME
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import BadRequest
from coeld.ids import Lot, NodeId
from coeld.importing.sources.catalogue import lookup
from coeld.sizing.facts import CHUNK_TOKENS
from lab import SWARM
from lab.engines.layouts import Span, layout_of
from lab.models.trained_files import smollm2_checkpoint
from lab.sizes import sized
from lab.waiting import WAIT_S
from tests.conftest import REAL_MODEL
from tests.harness.engine import swarm_of, swarm_with_table
from tests.harness.logits import log_softmax
from tests.reference import gguf_numpy, hf_llama

pytestmark = pytest.mark.model
TEXT = Path(__file__).with_name("text.txt").read_text()
NODES = [NodeId(letter * 16) for letter in "abc"]
PROMPTS = [
    "What is the capital of France?",
    "Name three colours.",
    "Write one sentence about the sea.",
    "How many legs does a spider have?",
    "Explain what a magnet does.",
    "Give me a recipe for pancakes.",
    "Who wrote Romeo and Juliet?",
    "What is two plus two?",
    "Describe a cat in a few words.",
    "Why do leaves fall in autumn?",
]


@pytest.fixture(scope="module")
def model(real_store) -> OpenModel:
    manifest = real_store.manifest(REAL_MODEL)
    opened = OpenModel(manifest, real_store)
    opened.hold_everything()
    return opened


@pytest.fixture(scope="module")
def reference(real_store) -> gguf_numpy.Reference:
    source = lookup(REAL_MODEL).source
    installed = real_store.manifest(REAL_MODEL).source
    assert installed == source, f"an older copy is installed: coeld model rm {REAL_MODEL}"
    return hf_llama.load(smollm2_checkpoint())


@pytest.mark.parametrize("count", [192, pytest.param(512, marks=pytest.mark.slow)])
def test_logits_agree_with_the_reference(model, reference, count: int) -> None:
    tokens = model.text.encode(TEXT)[:count]
    assert len(tokens) == count
    expected = log_softmax(reference.logits(tokens))
    found = log_softmax(logits_of(model, tokens, range(count)))
    top1 = float((found.argmax(-1) == expected.argmax(-1)).mean())
    kl = float((np.exp(expected) * (expected - found)).sum(-1).mean())
    second, first = np.sort(expected, -1)[:, -2:].T
    lead = (first - second)[found.argmax(-1) != expected.argmax(-1)].max(initial=0)
    print(f"top-1 agreement {top1:.4f}, mean KL {kl:.5f}, largest lead overturned {lead:.3f}")
    assert top1 >= 0.96  # 97 % over several texts; of 512 tokens some 15 are near-ties
    assert lead < 0.25  # and only near-ties differ
    assert kl <= 0.0025


@pytest.mark.slow
def test_perplexity_is_that_of_the_reference(model, reference) -> None:
    """Score the same windows and tokens the obvious way."""
    tokens = model.text.encode(TEXT)[:512]
    losses = []
    for window in (tokens[:256], tokens[256:512]):
        logs = log_softmax(reference.logits(window))
        losses += [-logs[at, window[at + 1]] for at in range(128, 255)]
    expected = float(np.exp(np.mean(losses)))
    found, _error, scored = perplexity(model, tokens, 256, 2, lambda *_progress: None)
    print(f"perplexity {found:.4f}, reference {expected:.4f}")
    assert scored == len(losses)
    assert abs(found / expected - 1) < 0.015


def test_perplexity_of_too_short_a_text_says_how_many_tokens_there_are(model) -> None:
    with pytest.raises(BadRequest, match="has 3 tokens"):
        perplexity(model, [1, 2, 3], 256, 2, lambda *_progress: None)


def shared(lots) -> dict[NodeId, list[Lot]]:
    """A third of each layer's experts each."""
    experts = 1 + max(lot.expert for lot in lots)
    return {
        node: [lot for lot in lots if 3 * lot.expert // experts == index]
        for index, node in enumerate(NODES)
    }


@pytest.mark.parametrize("prompts", [1, pytest.param(sized(3, 10), marks=pytest.mark.slow)])
def test_three_devices_say_what_one_device_says(real_store, prompts: int) -> None:
    """64 greedy tokens of each prompt: all the same, because all the bits are the same."""
    manifest = real_store.manifest(REAL_MODEL)
    lots = manifest.demand().lots()
    alone = swarm_of(real_store.root, manifest, {NODES[0]: lots})
    three = swarm_of(real_store.root, manifest, shared(lots))
    try:
        for index, prompt in enumerate(PROMPTS[:prompts]):
            asked = {"prompt": prompt, "max_tokens": 64}
            one, _done = alone[NODES[0]].answer(f"one {index}", **asked)
            many, done = three[NODES[index % 3]].answer(f"many {index}", **asked)
            assert done["ev"] == "done", done
            assert one == many, prompt
    finally:
        for engine in [*alone.values(), *three.values()]:
            engine.close()


def chain(store):
    """Three engines, ten layers each, and the first decodes through the spans of all; each layer is
    also the next device's, so that one may go."""
    manifest = store.manifest(REAL_MODEL)
    layers = manifest.shape.layers
    spans = tuple(
        Span(node, index * layers // 3, (index + 1) * layers // 3)
        for index, node in enumerate(NODES)
    )
    shares = {
        span.device: [
            lot
            for lot in manifest.demand().lots()
            if span.first <= lot.layer < span.stop or before.first <= lot.layer < before.stop
        ]
        for span, before in zip(spans, (spans[-1], *spans), strict=False)
    }
    return swarm_of(store.root, manifest, shares, spans)


@pytest.mark.slow
def test_a_chain_of_three_devices_says_what_one_device_says(real_store) -> None:
    """And goes on saying it when the one in the middle is killed."""
    manifest = real_store.manifest(REAL_MODEL)
    alone = swarm_of(real_store.root, manifest, {NODES[0]: manifest.demand().lots()})
    three = chain(real_store)
    try:
        long = TEXT[:700]  # two chunks, at two devices at a time
        for index, prompt in enumerate((PROMPTS[0], long)):
            asked = {"prompt": prompt, "max_tokens": 32}
            one, _done = alone[NODES[0]].answer(f"one {index}", **asked)
            first = three[NODES[0]]
            first.generate(f"many {index}", **asked)
            words = []
            while (message := first.hear("token", "done", "error"))["ev"] == "token":
                words.append(message["text"])
                if index == 1 and len(words) == 12:
                    three[NODES[1]].process.kill()
            assert (message["ev"], "".join(words)) == ("done", one), prompt
            assert (message["prompt_tokens"] > CHUNK_TOKENS) == (prompt is long)
            if index == 0:
                first.say("stats")
                calls = {n: peer["calls"] for n, peer in first.hear("stats")["peers"].items()}
                assert calls[NODES[1]] == calls[NODES[2]] > 0
    finally:
        for engine in [*alone.values(), *three.values()]:
            engine.close()


@pytest.fixture
def decoder_of(real_store):
    """Opens the model here with some lots, and real engines beside it with the others."""
    manifest, opened_here = real_store.manifest(REAL_MODEL), []

    def opened(shares: dict[NodeId, list[Lot]]) -> OpenModel:
        others = {node: lots for node, lots in shares.items() if node != ME}
        table, started = swarm_with_table(real_store.root, manifest, others)
        pool = Peers(Introduction(SWARM, manifest.hash, ME), WAIT_S)
        opened_here.extend(started.values())
        model = OpenModel(manifest, real_store, peers=pool)
        opened_here.insert(0, model)
        model.experts.load(shares[ME])
        model.follow(replace(table, layout=layout_of(manifest.shape, shares)))
        return model

    yield opened
    for each in opened_here:
        each.close()


@pytest.mark.slow
def test_logits_of_three_devices_are_those_of_one_bit_for_bit(model, decoder_of) -> None:
    tokens = model.text.encode(TEXT)[:64]
    lots = model.manifest.demand().lots()
    alone = logits_of(model, tokens, range(64))
    whole = shared(lots)
    together = decoder_of(dict(zip([ME, *NODES[1:]], whole.values(), strict=True)))
    assert together.plan == "1 graph, 30 cuts, 3 devices in step"
    assert np.array_equal(logits_of(together, tokens, range(64)), alone)
    interleaved = {
        node: [lot for lot in lots if lot.expert % 3 == index]
        for index, node in enumerate([ME, *NODES[1:]])
    }
    assert np.array_equal(logits_of(decoder_of(interleaved), tokens, range(64)), alone)
