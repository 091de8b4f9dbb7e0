"""Runs llama.cpp, in a Python that has llama-cpp-python and no coeld.

The arguments are the name of a function below, and its keyword arguments as a JSON object.
"""

import ctypes
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import llama_cpp
import numpy as np


def quantize(source: str, target: str) -> None:
    llama_cpp.llama.set_verbose(False)
    options = llama_cpp.llama_model_quantize_default_params()
    options.ftype = llama_cpp.LLAMA_FTYPE_MOSTLY_Q4_0
    sys.exit(llama_cpp.llama_model_quantize(source.encode(), target.encode(), options))


def serve(address: str) -> None:
    """Run an RPC server with one thread."""
    cpu, one = _call("ggml", "ggml_backend_dev_by_name", b"CPU"), ctypes.c_size_t(1)
    arguments = address.encode(), None, one, one, ctypes.byref(cpu)
    _call("ggml-rpc", "ggml_backend_rpc_start_server", *arguments)


def evaluate(
    file: str, threads: int, servers: Sequence[str] = (), split: str = "layer", **options: Any
) -> None:
    """Each input line has `batches` of tokens, may `reset` the context first, and names a file
    for the last `logits` of each batch. Each output line has the tokens per second."""
    for server in servers:
        backend = _call("ggml-rpc", "ggml_backend_rpc_add_server", server.encode())
        _call("ggml", "ggml_backend_register", backend)
    model = llama_cpp.Llama(
        file,
        n_threads=threads,
        n_threads_batch=threads,
        n_gpu_layers=-1 if servers else 0,
        split_mode=getattr(llama_cpp, f"LLAMA_SPLIT_MODE_{split.upper()}"),
        swa_full=False,
        verbose=False,
        **options,
    )
    for request in map(json.loads, sys.stdin):
        if request["reset"]:
            model.reset()
        logits, took_s = [], 0.0
        for batch in request["batches"]:
            began_s = time.perf_counter()
            model.eval(batch)
            last = llama_cpp.llama_get_logits_ith(model.ctx, -1)  # waits for the servers
            took_s += time.perf_counter() - began_s
            logits.append(np.ctypeslib.as_array(last, (model.n_vocab(),)).copy())
        np.save(request["logits"], logits)
        print(sum(map(len, request["batches"])) / took_s, flush=True)


def _call(library: str, name: str, *arguments: object) -> ctypes.c_void_p:
    """Call a function that the package does not wrap."""
    path = Path(llama_cpp.__file__).with_name("lib") / f"lib{library}.so.1"
    function = getattr(ctypes.CDLL(path), name)
    function.restype = ctypes.c_void_p
    return ctypes.c_void_p(function(*arguments))


if __name__ == "__main__":
    globals()[sys.argv[1]](**json.loads(sys.argv[2]))
