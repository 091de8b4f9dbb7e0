"""Serving Granite to many users, through the API of encrypted daemons.

    streams      decode speed of 8 requests with different prompts, against one
    latency      first token of a short question, alone and beside a 4,000-token prefill
    sharing      first token and time per token beside a long prefill, over the same request alone
    prefixes     10 interleaved conversations with one 3,000-token system prompt
    speculation  an answer that edits its prompt and one that does not, with and without drafts
    failover     one of three devices is killed after a 2,000-token prompt
    memory       16 growing requests in a control group with little room beside the weights

One device has two threads. Several have one core each, under time dilation (lab/network), and
their figures are in virtual time.
"""

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import cache
from itertools import cycle, islice, pairwise
from pathlib import Path
from random import Random
from statistics import median
from uuid import uuid4

from tokenizers import Tokenizer

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.driver import GRANITE, Device
from lab.daemons.lab_swarm import drain, group_size, swarm_in_lab
from lab.network import Machine

TEXT = (driver.ROOT / "tests/golden/text.txt").read_text()
TOPICS = (
    "bees", "volcanoes", "the Roman empire", "jazz", "sourdough", "comets", "chess", "glaciers",
    "bicycles", "tea", "coral reefs", "compilers", "opera", "deserts", "vaccines", "bridges",
)  # fmt: skip
CODE = '''def summarize(orders):
    """Return the number of orders, the revenue and the best customer."""
    revenue = 0
    by_customer = {}
    for order in orders:
        price = order["quantity"] * order["unit_price"]
        revenue += price
        name = order["customer"]
        by_customer[name] = by_customer.get(name, 0) + price
    if not by_customer:
        return {"count": 0, "revenue": 0, "best": None}
    best = max(by_customer, key=by_customer.get)
    return {"count": len(orders), "revenue": revenue, "best": best}
'''
EDIT = f"Rename the variable price to amount. Answer with the whole function only.\n\n{CODE}"
NO_END = {"0": -100}
"""Granite's end-of-sequence token is suppressed, so all answers are equally long."""
SETTINGS = {"requests_max": 16}
TIGHT_BYTES = 1_750_000_000
ROUNDS = 3
SHORT_TOKENS = 500


@dataclass
class Answer:
    asked_s: float
    text: str = ""
    at_s: list[float] = field(default_factory=list)
    usage: dict = field(default_factory=dict)

    @property
    def first_token_s(self) -> float:
        return self.at_s[0] - self.asked_s

    @property
    def tokens_per_s(self) -> float:
        return self.usage["x_coeld"]["decode_tokens_per_s"]


def chat(device: Device, messages, tokens: int, then=lambda _answer: None, **options) -> Answer:
    """A greedy answer; `then` is called after each piece of it."""
    messages = [{"role": "user", "content": messages}] if isinstance(messages, str) else messages
    body = {"model": GRANITE, "messages": messages, "max_tokens": tokens, "temperature": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}, **options}
    answer = Answer(device.now())
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout = 1800
        headers = {"Content-Type": "application/json"}
        connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
        for line in connection.getresponse():
            chunk = json.loads(line.removeprefix(b"data: ")) if b"{" in line else {}
            if "error" in chunk:
                raise driver.Failed(chunk["error"]["message"])
            answer.usage = chunk.get("usage") or answer.usage
            if piece := "".join(c["delta"].get("content") or "" for c in chunk.get("choices", ())):
                answer.text += piece
                answer.at_s.append(device.now())
                then(answer)
    return answer


def together(work: Callable[[str], Answer], count: int) -> list[Answer]:
    with ThreadPoolExecutor(count) as pool:
        return [*pool.map(work, TOPICS[:count])]


def essay(device: Device, topic: str, tokens: int, **options) -> Answer:
    return chat(device, f"Write an essay about {topic}.", tokens, logit_bias=NO_END, **options)


@cache
def prose(tokens: int, model: str = GRANITE) -> str:
    store = Store(Path(os.environ["COELD_STORE"]))
    tokenizer = Tokenizer.from_file(str(store.blob_path(store.manifest(model).tokenizer)))
    return tokenizer.decode([*islice(cycle(tokenizer.encode(TEXT).ids), tokens)])


@contextmanager
def swarm(count: int, profile: str = "", **sections: Section) -> Iterator[list[Device]]:
    """Without a `profile`, one device outside the lab. Of three, any two hold the model."""
    engine = SETTINGS | sections.pop("engine", {})
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        if profile:
            budgets = [driver.budget_mb(count, GRANITE) if count > 1 else 1400] * count
            lab = swarm_in_lab(
                Path(name),
                budgets,
                profile,
                GRANITE,
                machines=[Machine()] * count if count > 1 else (),
                key=driver.new_key(),
                engine=engine,
                **sections,
            )
            devices = stack.enter_context(lab)
            drain(devices)
        else:
            devices, (port,) = [Device(1, Path(name), model=GRANITE)], driver.free_ports(1)
            devices[0].configure(port, port, 0, threads=2)
            devices[0].set(engine=engine)
            devices[0].start()
            stack.callback(driver.stop, devices)
            driver.drain(devices)
        essay(devices[0], "rain", 16)
        yield devices


def row(what: str, figure: str) -> None:
    print(f"| {what} | {figure} |", flush=True)


def where(count: int, profile: str) -> str:
    return f"{count} devices on `{profile}`" if count > 1 else "one device"


def streams() -> None:
    for count, profile in (1, ""), (3, "wifi"):
        with swarm(count, profile) as (device, *_):
            pairs = [
                (essay(device, "bees", 128).tokens_per_s, batched(device)) for _ in range(ROUNDS)
            ]
        one, eight = map(median, zip(*pairs, strict=True))
        ratio = median(many / few for few, many in pairs)
        row(
            f"8 streams against 1, {where(count, profile)}",
            f"{eight:.0f} against {one:.1f} tok/s, × {ratio:.2f}",
        )


def batched(device: Device) -> float:
    """Tokens per second from the first token of any request to the last."""
    answers = together(lambda topic: essay(device, topic, 128), 8)
    took_s = max(each.at_s[-1] for each in answers) - min(each.at_s[0] for each in answers)
    return sum(each.usage["completion_tokens"] - 1 for each in answers) / took_s


def latency() -> None:
    with swarm(1) as (device,), ThreadPoolExecutor(1) as pool:
        alone = [essay(device, topic, 1, cache_prompt=False).first_token_s for topic in TOPICS[:5]]
        long, beside = pool.submit(chat, device, prose(4000), 1), []
        for topic in cycle(TOPICS):
            time.sleep(0.7)
            found = essay(device, topic, 1, cache_prompt=False).first_token_s
            if long.done():
                break
            beside.append(found)
    figure = f"{median(beside):.2f} s, at most {max(beside):.2f}; alone {median(alone):.2f} s"
    row("first token beside a 4,000-token prefill", figure)


def sharing(long_tokens: int, counts: Sequence[int]) -> None:
    for count in counts:
        profile, sections = ("lan", {"swarm": {"spans": False}}) if count > 1 else ("", {})
        with swarm(count, profile, **sections) as (device, *_), ThreadPoolExecutor(1) as pool:
            alone = [short_request(device) for _ in range(ROUNDS)]
            long = pool.submit(chat, device, prose(long_tokens), 1)
            # Requests arrive at random moments of a chunk, and at all depths of the long prompt.
            rng, beside = Random(0), []
            gap_s = median(first_s for first_s, _ in alone) * long_tokens / SHORT_TOKENS / 4
            while not long.done():
                device.sleep(rng.uniform(0.5, 1.5) * gap_s)
                beside.append(short_request(device))
            long.result()
            del beside[-1]  # it ran partly or wholly alone
            if not beside:
                raise driver.Failed("the long prompt ended too soon: raise --long-tokens")
            place = f"a group of {group_size(device)} on `{profile}`" if profile else "one device"
        for at, what in enumerate((f"first token of {SHORT_TOKENS}", "time per token")):
            base_s = median(each[at] for each in alone)
            ratios = [each[at] / base_s for each in beside]
            row(
                f"{what} beside a {long_tokens:,}-token prefill, {place}",
                f"× {median(ratios):.2f}, at most × {max(ratios):.2f} in {len(ratios)} requests; "
                f"alone {base_s:.3f} s",
            )


def short_request(device: Device) -> tuple[float, float]:
    """Return the time to the first token of a new prompt, and the mean time per further token."""
    messages = [
        {"role": "system", "content": f"{uuid4().hex[:6]} {prose(SHORT_TOKENS - 25)}"},
        {"role": "user", "content": "Write an essay about bees."},
    ]
    answer = chat(device, messages, 128, logit_bias=NO_END)
    return answer.first_token_s, 1 / answer.tokens_per_s


def prefixes() -> None:
    for count, profile in (1, ""), (2, "lan"):
        system = {"role": "system", "content": prose(3000)}
        talks, before, repeated, cached = {t: [system] for t in TOPICS[:10]}, {}, 0, 0
        with swarm(count, profile) as (device, *_), ExitStack() as stack:
            if profile:
                stack.enter_context(device.lab.fast_forward())
            for question in "What is special about {}?", "Tell me more.", "And in short?":
                for topic, talk in talks.items():
                    talk.append({"role": "user", "content": question.format(topic)})
                    answer = chat(device, talk, 16)
                    talk.append({"role": "assistant", "content": answer.text})
                    repeated += before.get(topic, 3000 if before else 0)
                    cached += answer.usage["prompt_tokens_details"]["cached_tokens"] * bool(before)
                    before[topic] = answer.usage["total_tokens"]
        row(
            f"repeated tokens cached, {where(count, profile)}",
            f"{min(cached / repeated, 1):.1%} of {repeated:,}",
        )


def speculation(counts: Sequence[int]) -> None:
    """A swarm with drafts and one without run side by side, and are asked by turns."""
    tasks = {"edit": lambda d: chat(d, EDIT, 160), "essay": lambda d: essay(d, "bees", 128)}
    for count in counts:
        profile = "wifi" if count > 1 else ""
        with (
            swarm(count, profile, engine={"speculation": "off"}) as (plain, *_),
            swarm(count, profile, engine={"speculation": "ngram"}) as (drafting, *_),
        ):
            for name, ask in tasks.items():
                pairs = [(ask(plain), ask(drafting)) for _ in range(3 * ROUNDS)]
                row(f"speculation, {name}, {where(count, profile)}", compared(pairs))


def compared(pairs: list[tuple[Answer, Answer]]) -> str:
    off, on = (median(one.tokens_per_s for one in each) for each in zip(*pairs, strict=True))
    ratio = median(after.tokens_per_s / before.tokens_per_s for before, after in pairs)
    same = len({one.text for pair in pairs for one in pair}) == 1
    return f"{on:.1f} against {off:.1f} tok/s, × {ratio:.2f}, {texts(same)}"


def texts(same: bool) -> str:
    return "the same text" if same else "ANOTHER TEXT"


def failover() -> None:
    """The devices choose their own placement, so each row says which it was."""
    for spans, count in (False, 1), (False, 8), (True, 1):
        with swarm(3, "lan", swarm={"spans": spans}) as devices:
            with devices[0].lab.fast_forward():
                expected = after_prose(devices, count, kill=False)
            ranks = group_size(devices[0])
            mode = f"{ranks} tensor-parallel ranks" if ranks else "pipeline"
            found = after_prose(devices, count, kill=True)
        pause_s = max(b - a for each in found for a, b in pairwise(each.at_s[8:]))
        same = [each.text for each in found] == [each.text for each in expected]
        what = f"one of three killed, {mode}, {count} stream{'s' * (count > 1)}"
        row(what, f"a pause of {pause_s:.1f} s, {texts(same)}")


def after_prose(devices: list[Device], count: int, kill: bool) -> list[Answer]:
    """The device that was called most is the one to be killed."""
    coordinator, text = driver.coordinator_of(devices[0], devices), prose(2000)
    peers = coordinator.status()["engine"]["stats"]["peers"]
    others = (each for each in devices if each is not coordinator)
    victim = max(others, key=lambda d: peers.get(d.status()["node"]["me"], {}).get("calls", 0))

    def ask(topic: str) -> Answer:
        def then(answer: Answer) -> None:
            if kill and topic == TOPICS[0] and len(answer.at_s) == 20:
                victim.kill()

        prompt = f"{text}\n\nNow write about {topic}."
        return chat(coordinator, prompt, 48, then, logit_bias=NO_END)

    return together(ask, count)


def memory() -> None:
    with swarm(1, "lan") as (device,):
        device.lab.limit(device.name, TIGHT_BYTES)
        device.kill()
        device.start()
        driver.drain([device])
        answers = together(lambda topic: essay(device, topic, 250), 16)
        engine = device.status()["engine"]
    whole = sum(each.usage["completion_tokens"] == 250 for each in answers)
    figure = (
        f"{whole} answered with {engine['stats']['kv_limit_bytes'] / 1e6:.0f} MB for the KV cache, "
        f"{engine['stats']['preemptions']} preemptions, {engine['restarts']} restarts"
    )
    row(f"16 growing requests in {TIGHT_BYTES / 1e9:g} GB", figure)


def main() -> None:
    scenes = {f.__name__: f for f in (streams, latency, prefixes, failover, memory)}
    scenes["speculation"] = lambda: speculation(options.devices or [3, 1])
    scenes["sharing"] = lambda: sharing(options.long_tokens, options.devices or [1, 2])
    parser = argparse.ArgumentParser(
        prog="benchmarks/run serving",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=scenes, default=[*scenes])
    parser.add_argument("--long-tokens", type=int, default=16_000, help="for sharing")
    parser.add_argument("--devices", type=int, nargs="+", help="for sharing and speculation")
    options = parser.parse_args()
    driver.install(GRANITE)
    print("| what | figure |\n|---|---|", flush=True)
    for name in options.only:
        scenes[name]()


if __name__ == "__main__":
    main()
