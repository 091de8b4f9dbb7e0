"""Runs one history of the owner's commands and of faults on real daemons.

After each step they are compared with a model of what the owner has said: revoked access must not
return, and no key, member, alias or model may be lost. `ask_during a STEP` performs a step while
`a` forwards answers, which must keep their text. A failure prints its steps as a command, such as
'start a; start b; join b a; remove a b'. Delete steps from it to find the cause. Timing is not
replayed, so a race may take several runs.
"""

import argparse
import shutil
import tempfile
from pathlib import Path

from lab.daemons.agents import ROOT
from tests.harness.histories.model import generate, parse
from tests.harness.histories.runner import HistoryFailed, run

parser = argparse.ArgumentParser(prog="python -m tests.harness.histories", description=__doc__)
parser.add_argument("history", help="a seed, or steps such as 'start a; start b; join b a'")
parser.add_argument("--steps", type=int, default=100, help="the length of a seed's history")
parser.add_argument(
    "--source",
    type=lambda text: Path(text).resolve(),
    action="append",
    help="a checkout with built kernels (default: this one); upgrades go to a second one",
)
options = parser.parse_args()
is_seed = options.history.isdigit()
history = generate(int(options.history), options.steps) if is_seed else parse(options.history)
folder = Path(tempfile.mkdtemp(prefix="history-"))
try:
    run(history, folder, options.source or [ROOT])
except HistoryFailed as exc:
    raise SystemExit(str(exc)) from None
shutil.rmtree(folder)
print("Both rules held.")
