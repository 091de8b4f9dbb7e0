"""Holds back the output of a real engine, so that a tiny model's answer is under way for as long as
a test needs. The engine computes as usual, and its agent sees an answer that has stalled."""

import threading
import time
from collections import Counter
from pathlib import Path

HELD_AFTER_PIECES = 12
HELD_AFTER_TOKENS = 40
"""Random weights can write tokens that give almost no text."""
SITECUSTOMIZE = """
import sys

if "coeld.engine" in sys.orig_argv:
    import runpy

    runpy.run_path({source!r})["install"]({flag!r})
"""


def prepare(folder: Path) -> Path:
    """Return a file that holds back answers while it exists, if PYTHONPATH names `folder`."""
    flag = folder / "hold"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE.format(source=__file__, flag=str(flag)))
    return flag


def install(flag: str) -> None:
    """A forwarded answer is held between a token's text and its TokensSent, the worst place."""
    from coeld.engine.serving.replies import Reply
    from coeld.wire.requests import TextDelta, TokensSent

    send, lock = Reply.send, threading.Lock()
    pieces: Counter[Reply] = Counter()
    tokens: Counter[Reply] = Counter()
    held: dict[Reply, list] = {}

    def holding(reply: Reply, payload) -> None:
        with lock:
            if reply in held:
                held[reply].append(payload)
                return
            send(reply, payload)
            pieces[reply] += isinstance(payload, TextDelta)
            tokens[reply] += isinstance(payload, TokensSent)
            is_due = pieces[reply] == HELD_AFTER_PIECES or tokens[reply] == HELD_AFTER_TOKENS
            if is_due and Path(flag).exists():
                held[reply] = []

    def release() -> None:
        while True:
            time.sleep(0.05)
            with lock:
                while held and not Path(flag).exists():
                    reply, payloads = held.popitem()
                    for payload in payloads:
                        send(reply, payload)

    Reply.send = holding
    threading.Thread(target=release, daemon=True).start()
