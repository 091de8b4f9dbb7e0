"""The trained SmolVLM against transformers, on 20 drawn images with a question each.

    reference FOLDER OUT.npz     with torch and transformers
    compare STORE OUT.npz        the default import, at the default limit
    frames PROFILE               8 frames on four devices of the lab (root)

`compare` prints the mean KL divergence over the tokens of transformers' greedy answers, and how
many of coeld's own greedy answers are the same.
"""

import io
import json
import tempfile
from base64 import b64encode
from contextlib import closing
from itertools import islice
from pathlib import Path

import numpy as np

from benchmarks.subcommands import run_subcommand
from lab.models.drawn_images import MODEL, cases

ANSWER_TOKENS = 12
PIXELS_MAX = 400_000


def reference(folder: str, out: str) -> None:
    import torch
    import transformers

    model = transformers.AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)
    processor = transformers.AutoProcessor.from_pretrained(folder)
    found = {}
    for at, (image, question) in enumerate(cases()):
        parts = [{"type": "image"}, {"type": "text", "text": question}]
        turn = [{"role": "user", "content": parts}]
        text = processor.apply_chat_template(turn, add_generation_prompt=True)
        inputs = processor(
            text=text, images=[image], size={"longest_edge": 512}, return_tensors="pt"
        )
        answer = model.generate(
            **inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False, output_logits=True,
            return_dict_in_generate=True,
        )  # fmt: skip
        found[f"tokens{at}"] = answer.sequences[0].numpy()
        found[f"logprobs{at}"] = torch.cat(answer.logits).log_softmax(-1).numpy()
        np.savez(out, **found)


def compare(root: str, saved: str) -> None:
    from coeld.engine.bench.measure import TokenCollector, finish
    from coeld.engine.model.threads import use_threads
    from coeld.engine.open_model import OpenModel
    from coeld.engine.request import Scoring
    from coeld.engine.text.prompts import prompt_for
    from coeld.engine.text.tokenizer import Context
    from coeld.store.store import Store
    from coeld.wire.requests import GenerationRequest, Message

    use_threads(1)
    store, golden, mark, divergences, same = Store(Path(root)), np.load(saved), "7" * 24, [], 0
    (model := OpenModel(store.manifest(MODEL), store)).hold_everything()
    model.text.images.pixels_max = PIXELS_MAX
    for at, (image, question) in enumerate(cases()):
        image.save(file := io.BytesIO(), "PNG")
        turn = Message(role="user", content=mark + question)
        ask = GenerationRequest(messages=(turn,), images={mark: file.getvalue()})
        prompt, tokens = prompt_for(model.text, ask, Context(4096, "", "")), golden[f"tokens{at}"]
        first, rows = len(prompt.tokens) - 1, []
        assert tokens[: first + 1].tolist() == prompt.tokens
        fields = {"images": prompt.images, "take": rows.append, "first": first}
        finish(model, Scoring("s", tokens[:-1].tolist(), 0, TokenCollector(), **fields))
        logits, expected = np.concatenate(rows).astype(float), golden[f"logprobs{at}"]
        logprobs = logits - np.logaddexp.reduce(logits, -1, keepdims=True)
        divergences += (np.exp(expected) * (expected - logprobs)).sum(-1).tolist()
        same += (equal := (logits.argmax(-1) == tokens[first + 1 :]).all())
        print(
            "same " if equal else "other", question, model.text.decode(tokens[first + 1 :].tolist())
        )
    print(
        f"mean KL {np.mean(divergences):.4f} over {len(divergences)} tokens; {same} of 20 the same"
    )


def frames(profile: str) -> None:
    """The time to the first token, prefill included, with the model from COELD_STORE."""
    from lab.daemons import driver
    from lab.daemons.lab_swarm import swarm_in_lab, wait_quiet
    from lab.network import Machine

    parts = []
    for image, _question in islice(cases(), 8):
        image.save(file := io.BytesIO(), "JPEG")
        url = f"data:image/jpeg;base64,{b64encode(file.getvalue()).decode()}"
        parts.append({"type": "image_url", "image_url": {"url": url}})
    for count in (4, 1):
        lab = {"machines": [Machine()] * count, "dilation": 2 * count + 1, "key": driver.new_key()}
        with (
            tempfile.TemporaryDirectory() as folder,
            swarm_in_lab(Path(folder), [400] * count, profile, MODEL, **lab) as devices,
        ):
            wait_quiet(devices)
            late_s = -devices[0].lab.clock.late_s()
            whole_s, tokens = first_token_s(devices[0], parts)
            late_s += devices[0].lab.clock.late_s()
            text_s, _ = first_token_s(devices[0], " a" * (tokens - 8))
            print(
                f"{count} devices: {whole_s:.1f} s, less {text_s:.1f} s for as much text; "
                f"threads lost {late_s:.1f} s to the host",
                flush=True,
            )


def first_token_s(device, content) -> tuple[float, int]:
    """And the tokens of the prompt."""
    from lab.daemons import driver

    body = json.dumps({"messages": [{"role": "user", "content": content}], "max_tokens": 1})
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout, began_s = 1800, device.now()
        connection.request("POST", "/v1/chat/completions", body)
        tokens = json.load(connection.getresponse())["usage"]["prompt_tokens"]
    return device.now() - began_s, tokens


if __name__ == "__main__":
    run_subcommand("image_quality", __doc__, reference, compare, frames)
