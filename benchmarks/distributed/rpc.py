"""coeld beside llama.cpp's RPC back end, on the same Q4_0 file and the same devices in the lab.

The models are trained Granite 3.1 1B-A400M, and 12 layers of Qwen3-30B-A3B's shape. Each device has
one core. coeld is encrypted, keeps KV copies, drafts nothing, and chooses its own layout. llama.cpp
gets its best mode in each row:

    alone      one device without RPC, with flash attention, or `plain`
    tensor     tensor parallelism; two ranks all-reduce directly, and more through the client
    relayed    two ranks that all-reduce through the client, on a cable
    layers     a pipeline

Its client is a further device, with no delay to the first, and with a core for each thread that
spins. The programs run by turns, and so do coeld's swarm and its single device. The ratios between
the programs, and coeld's gains, are medians of these pairs.
Where `alone` is best for several devices, its speed is that of the first rows.

The first run compiles llama.cpp, and puts 11 GB into .demo/q4_0.
"""

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.distributed.conditions import ranks_by_stage, unstarved
from benchmarks.distributed.scaling import PREFILL_HEADROOM
from benchmarks.distributed.swarm import TEXT, request_for, swarm, timed
from benchmarks.peer import client, files
from lab.daemons.driver import print_now
from lab.daemons.lab_swarm import LabDevice
from lab.network import PROFILES, Lab, Machine, missing
from lab.waiting import until

PHASES = "prefill", "decode"
PORT, CLIENT = 50052, "client"
MODES: dict[str, dict[str, Any]] = {
    "alone": {},
    "alone, plain": {"flash_attn": False},
    "tensor": {"split": "tensor"},
    "relayed": {"split": "tensor"},
    "layers": {"n_ubatch": 64},  # with a single micro-batch, the stages would take turns
}
IDEAL_LINK = {"delay_s": 0, "jitter_s": 0, "loss": 0}
REPEAT_WITHIN = 1.25
"""A mode runs only once if an earlier one is so many times as fast in both phases."""
WARMING_TOKENS = 32
COLUMNS = (
    *("model", "devices", "ranks by stage", "phase", "coeld, tok/s", "its gain"),
    *("llama.cpp, tok/s", "its gain", "its mode", "coeld over llama.cpp"),
)


class Setting(NamedTuple):
    devices: int
    profile: str
    modes: tuple[str, ...]


ONE = Setting(1, "lan", ("alone", "alone, plain"))
SETTINGS = {
    "lan-2": Setting(2, "lan", ("tensor", "relayed", "layers")),
    "lan-4": Setting(4, "lan", ("tensor", "layers")),
    "wifi-2": Setting(2, "wifi", ("tensor", "layers")),
}


class Outcome(NamedTuple):
    """Each field has a median for each phase."""

    ours: np.ndarray
    theirs: np.ndarray
    ratio: np.ndarray
    gain: np.ndarray
    """This is coeld's, over its single device."""


def start_servers(lab: Lab, names: list[str]) -> list[str]:
    """Return their addresses once they listen."""
    addresses = {name: f"{lab.addresses[name]}:{PORT}" for name in names}
    quiet = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
    servers = [
        lab.start(name, client.command("serve", address=address), **quiet)
        for name, address in addresses.items()
    ]
    tables = [Path(f"/proc/{server.pid}/net/tcp") for server in servers]
    listening = f":{PORT:04X} 00000000:0000"
    until(lambda: all(listening in table.read_text() for table in tables), "the RPC servers")
    return [*addresses.values()]


class Comparison:
    """Measures one model."""

    def __init__(self, model: str, arguments: argparse.Namespace) -> None:
        self._file, store = files.install(model)
        os.environ["COELD_STORE"] = str(store.root)
        self._manifest, self._repeats = store.manifest(model), arguments.repeats
        size = arguments.prompt + arguments.tokens
        request = request_for(store, self._manifest, TEXT.read_text(), size, arguments.tokens + 1)
        tokens = request["prompt"]
        self._prompt, self._answer = tokens[: arguments.prompt], tokens[arguments.prompt :]
        self._request = request | {"prompt": self._prompt}

    def rows(self, names: list[str]) -> Iterator[list[str]]:
        """Yield the cells of a single device's rows, and then those of these settings."""
        with self._swarm(ONE) as single:
            alone = self._run(single, single, ONE, {})
            yield from (["one", "1", *cells] for cells in phase_cells(alone, alone))
            for name in names:
                with self._swarm(SETTINGS[name]) as device:
                    found = self._run(device, single, SETTINGS[name], alone)
                    ranks = ranks_by_stage(device)
                yield from ([name, ranks, *cells] for cells in phase_cells(found, alone))

    def _swarm(self, setting: Setting) -> AbstractContextManager[LabDevice]:
        machines = [Machine()] * setting.devices
        options = {"room": 1.4, "engine": {"speculation": "off"}}
        return swarm(self._manifest, self._request, machines, setting.profile, **options)

    def _run(
        self, device: LabDevice, single: LabDevice, setting: Setting, alone: dict[str, Outcome]
    ) -> dict[str, Outcome]:
        """Return the outcome of each mode."""
        found: dict[str, Outcome] = {}
        for mode in setting.modes:
            best = np.max([(0, 0), *(each.theirs for each in (alone | found).values())], axis=0)
            found[mode] = self._by_turns(device, single, setting, mode, best)
        return found

    def _by_turns(
        self, device: LabDevice, single: LabDevice, setting: Setting, mode: str, best: np.ndarray
    ) -> Outcome:
        runs = []
        with self._peer(setting, mode) as (lab, peer):
            for _ in range(self._repeats):
                one = self._our_speeds(single)
                ours = one if device is single else self._our_speeds(device)
                theirs = unstarved(lab, partial(self._their_speeds, lab, peer, setting))
                runs.append((ours, theirs, np.divide(ours, theirs), np.divide(ours, one)))
                speeds = f"coeld {np.round(ours, 1)}, llama.cpp {np.round(theirs, 1)}"
                print(f"{setting.devices} on {setting.profile}, {mode}: {speeds}", file=sys.stderr)
                if len(runs) == 1 and all(best / REPEAT_WITHIN > theirs):
                    break
        return Outcome(*np.median(runs, axis=0))

    def _our_speeds(self, device: LabDevice) -> tuple[float, float]:
        usage = timed(device, self._request)
        return len(self._prompt) / usage["prefill_s"], usage["decode_tokens_per_s"]

    def _their_speeds(
        self, lab: Lab, peer: client.LlamaCpp, setting: Setting
    ) -> tuple[float, float]:
        with lab.dilated(PREFILL_HEADROOM * setting.devices):
            prefill = peer.prefill(self._prompt)
        return prefill, peer.decode(self._answer)

    @contextmanager
    def _peer(self, setting: Setting, mode: str) -> Iterator[tuple[Lab, client.LlamaCpp]]:
        names = [f"server-{number}" for number in range(setting.devices) if setting != ONE]
        is_direct = mode == "tensor" and setting.devices == 2
        machines = [Machine(1 + len(names) * is_direct), *[Machine()] * len(names)]
        environment = os.environ | ({} if is_direct else {"GGML_RPC_NO_COMM": "1"})
        options = {"n_ctx": len(self._prompt + self._answer), "flash_attn": True, **MODES[mode]}
        with Lab([CLIENT, *names], PROFILES[setting.profile], machines=machines) as lab:
            lab.dilate(1)  # loading is not timed
            for ends in permutations(lab.addresses, 2):
                lab.link(*ends, **IDEAL_LINK)
            start, servers = partial(lab.start, CLIENT, env=environment), start_servers(lab, names)
            with client.loaded(self._file, start, threads=1, servers=servers, **options) as peer:
                peer.prefill(self._prompt[:WARMING_TOKENS])
                peer.decode(self._answer[:2])
                lab.dilate(lab.dilation)
                lab.reset()
                for ends in permutations([CLIENT, *names[:1]], 2):
                    lab.link(*ends, **IDEAL_LINK)
                yield lab, peer


def phase_cells(found: dict[str, Outcome], alone: dict[str, Outcome]) -> Iterator[list[str]]:
    """Yield the cells of each phase. Gains are over a program's own single device."""
    ours, _, _, gain = np.median([*found.values()], axis=0)
    choices = {
        mode: Outcome(ours, one.theirs, gain * one.ratio, gain) for mode, one in alone.items()
    }
    choices |= found
    for at, phase in enumerate(PHASES):
        _, mode = max((each.theirs[at], mode) for mode, each in choices.items())
        our, their, ratio, our_gain = (values[at] for values in choices[mode])
        _, single = max((each.theirs[at], mode) for mode, each in alone.items())
        yield [
            phase,
            *(f"{our:.1f}", f"× {our_gain:.2f}"),
            *(f"{their:.1f}", f"× {their / alone[single].theirs[at]:.2f}"),
            *(mode, f"× {ratio:.2f}"),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(
        "benchmarks/run rpc", None, __doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=files.MODELS, default=files.MODELS)
    parser.add_argument("--only", nargs="*", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--prompt", type=int, default=128, help="tokens")
    parser.add_argument("--tokens", type=int, default=16, help="decoded")
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    client.python()
    print_now(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
    for model in arguments.models:
        for cells in Comparison(model, arguments).rows(arguments.only):
            print_now(f"| {model} | {' | '.join(cells)} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
