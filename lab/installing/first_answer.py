"""What a new user does after installing: `coeld up`, `coeld ask`. A program without a library, so
that it runs wherever coeld was installed: first_answer.py COELD STORE"""

import subprocess
import sys
import tempfile
from pathlib import Path

QUESTION = "--temperature=0", "--max-tokens=12", "--wait=600", "Why is the sky blue?"
SETTINGS = """
device = {{ state_dir = "{folder}", store_dir = "{store}" }}
api.socket = "{folder}/socket"
engine.threads = 1
network.mqtt_port = 0
swarm.discovery = "off"
"""


def first_answer(coeld: Path, store: Path) -> str:
    """Returns the answer of the store's model. Raises CalledProcessError."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "agent.toml").write_text(SETTINGS.format(folder=folder, store=store))
        with subprocess.Popen([coeld, "up"], cwd=folder, stderr=subprocess.PIPE, text=True) as up:
            try:
                for line in up.stderr:
                    sys.stderr.write(line)
                    if "listens on" in line:
                        break
                ask = [coeld, "ask", *QUESTION]
                return subprocess.check_output(ask, cwd=folder, stdin=subprocess.DEVNULL, text=True)
            finally:
                up.terminate()
                sys.stderr.write(up.stderr.read())


if __name__ == "__main__":
    print(first_answer(*map(Path, sys.argv[1:])), end="")
