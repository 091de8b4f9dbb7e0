"""Streams a completion twice with llamacpp-client, and kills its device the second time.

Run as root in a fresh network namespace, with a folder for the devices.
"""

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
from llamacpp_client import LlamaCppClient, LlamaCppServerAddress

from tests.harness import granite_pair

subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
assert [name for _, name in socket.if_nameindex()] == ["lo"]
with granite_pair.running(Path(sys.argv[1])) as pair:
    props = httpx.get(f"http://127.0.0.1:{pair.port}/props").json()
    assert props["default_generation_settings"]["n_ctx"] == granite_pair.CONTEXT_TOKENS
    client = LlamaCppClient([LlamaCppServerAddress("127.0.0.1", pair.port)])

    def story() -> Iterator[str]:
        chunks = client.new_stream_completion("Once upon a time, a fox", n_predict=40, seed=1)
        return (chunk.content for chunk in chunks if chunk.content)

    whole = "".join(story())
    pair.hold.touch()
    pieces = story()
    first = next(pieces)
    pair.kill_other()
    assert first + "".join(pieces) == whole
    assert "an answer continues without" in pair.entry.log
    assert len(whole.split()) > 15
    print(whole)
