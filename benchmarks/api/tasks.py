"""The wait for three whole tasks through Chat Completions, beside any OpenAI-compatible server.

    voice    100 entities with tools, a command, its call and reply; a command from another room
    agent    6,000 tokens of tools and code, then three rounds that read and edit a file
    camera   eight noisy JPEG frames of a still camera that a car passes, and one question

The first two run on Granite 3.1 1B, the third on SmolVLM-256M. coeld is started here: one device
with --threads, or several in the lab (root). Start each --peer yourself, with the task's model and
as many threads. The servers take turns, and each task begins with a cold prefix cache.

--results collects the runs of several calls. The table and the plot show their medians.
"""

import argparse
import http.client
import json
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.parse import urlsplit

from benchmarks.api.task_requests import Json, agent, camera, voice
from benchmarks.distributed.swarm import PI_SPEED
from lab.daemons import driver
from lab.daemons.lab_swarm import drain, swarm_in_lab
from lab.models.drawn_images import MODEL as SMOLVLM
from lab.network import Machine, missing

TASKS = {"voice": voice, "agent": agent, "camera": camera}
MODELS = {"voice": driver.GRANITE, "agent": driver.GRANITE, "camera": SMOLVLM}
COLUMNS = "total, s", "prefill, s", "decode, s", "other, s", "prefilled tokens", "decoded tokens"
TIMEOUT_S = 3600
BUDGET_MB = 3000
"""All devices together have this much memory for a model."""
WARM_UP = {"messages": [{"role": "user", "content": "Count to ten."}], "max_tokens": 8}

Medians = dict[tuple[str, str], dict[str, float]]
"""Maps each task and server to its COLUMNS."""


class Server(NamedTuple):
    """Says how to ask one of the servers that are compared."""

    name: str
    connect: Callable[[], http.client.HTTPConnection]
    fields: Json
    """Every request gets these."""
    path: str = "/v1"
    now: Callable[[], float] = time.monotonic

    def complete(self, request: Json) -> Json:
        body = json.dumps(request | self.fields | {"temperature": 0})
        with closing(self.connect()) as connection:
            connection.timeout, headers = TIMEOUT_S, {"Content-Type": "application/json"}
            connection.request("POST", f"{self.path}/chat/completions", body, headers)
            if (response := connection.getresponse()).status != 200:
                raise driver.Failed(f"{self.name} refused the request: {response.read().decode()}")
            return json.load(response)


def peer(text: str) -> Server:
    name, _, url = text.partition("=")
    if (parts := urlsplit(url)).scheme != "http" or not parts.netloc:
        raise argparse.ArgumentTypeError("write NAME=http://HOST:PORT/v1")
    connect = partial(http.client.HTTPConnection, parts.netloc)
    return Server(name, connect, {}, parts.path.rstrip("/"))


def run_task(server: Server, requests: list[Json]) -> dict[str, float]:
    """Return the COLUMNS. Servers report their own phases: llama.cpp counts the image encoder as
    prefill, and coeld does not."""
    account: Counter[str] = Counter()
    for request in requests:
        began_s = server.now()
        answer = server.complete(request)
        total_s, usage, timings = server.now() - began_s, answer["usage"], answer.get("timings", {})
        phases = [timings.get(key, 0) / 1000 for key in ("prompt_ms", "predicted_ms")]
        if ours := usage.get("x_coeld"):
            phases = [ours["prefill_s"], ours["decode_s"]]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        prefilled = timings.get("prompt_n", usage["prompt_tokens"] - cached)
        values = total_s, *phases, total_s - sum(phases), prefilled, usage["completion_tokens"]
        account.update(dict(zip(COLUMNS, values, strict=True)))
        print(f"{server.name}: {total_s:.1f} s", answer["choices"][0]["message"], file=sys.stderr)
    return account


@contextmanager
def started(folder: Path, model: str, count: int, threads: int) -> Iterator[driver.Device]:
    """Yield the first device of an encrypted swarm that has settled."""
    key = driver.new_key()
    if count > 1:
        budgets, machines = [BUDGET_MB // count] * count, [Machine(PI_SPEED)] * count
        with swarm_in_lab(folder, budgets, "lan", model, machines=machines, key=key) as devices:
            drain(devices)
            yield devices[0]
        return
    device, (port,) = driver.Device(1, folder, model=model, key=key), driver.free_ports(1)
    device.configure(port, port, BUDGET_MB, threads)
    device.start()
    try:
        driver.wait_settled([device], 1, device.now())
        yield device
    finally:
        device.stop()


def measure(options: argparse.Namespace, task: str, folder: Path) -> Iterator[Json]:
    model, count = MODELS[task], options.devices
    driver.install(model)
    with started(folder, model, count, options.threads) as device:
        servers = [each._replace(fields={"model": model}) for each in options.peer]
        for budget in options.budgets:
            name = f"coeld on {count} devices" if count > 1 else "coeld"
            name += f", kl_budget {budget:g}" if budget else ", exact"
            connect = partial(driver.UnixConnection, device.socket)
            servers.append(
                Server(name, connect, {"x_coeld": {"kl_budget": budget}}, now=device.now)
            )
        for server in servers:
            server.complete(WARM_UP)
        for seed in range(options.seed, options.seed + options.repeats):
            for server in servers:
                yield {
                    "task": task,
                    "server": server.name,
                    **run_task(server, [*TASKS[task](seed)]),
                }


def medians(results: Path) -> Medians:
    runs = defaultdict(list)
    for run in map(json.loads, results.read_text().splitlines()):
        runs[run["task"], run["server"]].append(run)
    return {key: {c: median(run[c] for run in own) for c in COLUMNS} for key, own in runs.items()}


def plot(rows: Medians, path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    servers = [*dict.fromkeys(server for _task, server in rows)]
    figure, panels = plt.subplots(
        1, len(TASKS), figsize=(9, 2.2), sharey=True, layout="constrained"
    )
    for task, axes in zip(TASKS, panels, strict=True):
        for at, server in enumerate(servers):
            if row := rows.get((task, server)):
                colour = "C0" if server.startswith("coeld") else "C7"
                axes.bar_label(axes.barh(-at, row["total, s"], color=colour), fmt="%.1f", padding=2)
        axes.set_yticks(range(0, -len(servers), -1), servers)
        axes.set(title=task, xlabel="seconds", xmargin=0.2)
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def parse(folder: Path) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run tasks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--tasks", nargs="*", choices=TASKS, default=[*TASKS])
    add("--peer", type=peer, action="append", default=[], metavar="NAME=URL", help="repeatable")
    add("--budgets", type=float, nargs="*", default=[0, 0.03, 0.1], help="coeld's; 0 is exact")
    add("--devices", type=int, default=1)
    add("--threads", type=int, default=1, help="of a single device")
    add("--repeats", type=int, default=3)
    add("--seed", type=int, default=1, help="of the first repeat; a peer may have cached used ones")
    add("--results", type=Path, default=folder / "results.jsonl", help="a file to append to")
    add("--svg", type=Path, help="plot the totals; needs matplotlib")
    options = parser.parse_args()
    if options.devices > 1 and (reason := missing()):
        parser.error(reason)
    return options


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that daemons are stopped
    with tempfile.TemporaryDirectory() as folder:
        options = parse(Path(folder))
        with options.results.open("a") as results:
            for task in options.tasks:
                for run in measure(options, task, Path(folder, task)):
                    print(json.dumps(run), file=results, flush=True)
        rows = medians(options.results)
    print(f"| task | server | {' | '.join(COLUMNS)} |\n{'|---' * (2 + len(COLUMNS))}|")
    for key, row in rows.items():
        print(f"| {' | '.join([*key, *(f'{round(value, 1):g}' for value in row.values())])} |")
    if options.svg:
        plot(rows, options.svg)


if __name__ == "__main__":
    main()
