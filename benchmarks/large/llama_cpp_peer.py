"""Runs llama.cpp for gemma_edge.py, in a Python that has llama-cpp-python and no coeld.

Arguments: a GGUF file, "flash" or "plain" attention, and a .npz file with the tokens `prompt` and
`answer`. It adds `logits` after the prompt and each further token, and the `speeds` of both parts.
"""

import sys
import time

import llama_cpp
import numpy as np


def main(model: str, attention: str, exchange: str) -> None:
    given, logits = dict(np.load(exchange)), []
    prompt, answer = given["prompt"].tolist(), given["answer"].tolist()
    options = {"n_ctx": 1024, "n_threads": 2, "n_threads_batch": 2, "verbose": False}
    peer = llama_cpp.Llama(model, swa_full=False, flash_attn=attention == "flash", **options)

    def seconds(tokens: list[int]) -> float:
        began_s = time.perf_counter()
        peer.eval(tokens)
        last = llama_cpp.llama_get_logits_ith(peer.ctx, -1)
        took_s = time.perf_counter() - began_s
        logits.append(np.ctypeslib.as_array(last, (peer.n_vocab(),)).copy())
        return took_s

    peer.eval(answer)  # to warm up
    peer.reset()
    speeds = len(prompt) / seconds(prompt), len(answer) / sum(seconds([each]) for each in answer)
    np.savez(exchange, **given | {"logits": logits, "speeds": speeds})


if __name__ == "__main__":
    main(*sys.argv[1:])
