"""The scene of scripts/faults in which four sampled chats outlive two coordinators."""

import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.faults.fault_bench import ANY, Bench, Counts, Member, Role, Row, budget_mb
from benchmarks.faults.fault_scenes import GROUP, swarm
from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.group import Chat, roles
from lab.network import Lab

TOPICS = "the sea", "a mountain", "an old town", "a long winter"
TOKENS, AT_PIECE = 80, 5
SLOWDOWN = 8
RESTART_S_MAX = 180.0


class Rank(Member):
    """It seems so slow that all four devices form one group, on any host."""

    is_steady = True

    def configure_in(self, lab: Lab, budget_mb: int, **sections: Section) -> None:
        super().configure_in(lab, budget_mb, **sections)
        self.seem_slower(SLOWDOWN)


def start_chats(entries: Sequence[Member]) -> list[Chat]:
    chats = [Chat(at, f"Write about {it}.", TOKENS) for at, it in zip(entries, TOPICS, strict=True)]
    return [chat.until(AT_PIECE) for chat in chats]


def wait_until_named(bench: Bench, devices: Sequence[Member], culprit: Member, words: str) -> None:
    def names_it(device: Member) -> bool:
        summary = device.wait()["verdict"]["summary"]
        return culprit.name in summary and words in summary

    bench.wait(lambda: all(map(names_it, devices)), f"all say of {culprit.name}: {words}")


def row_of(bench: Bench, fault: str, victim: Member, chats: list[Chat], texts: list[str]) -> Row:
    """The counts have no limits here, because this scene's devices share the host's cores."""
    found, pause_s = [chat.finish().text for chat in chats], max(chat.pause_s for chat in chats)
    counts, findings = bench.count(chats[0], [victim], set(), bench.disk_mb([victim]))
    row = Row(Role.COORDINATOR, fault, pause_s, counts, Counts(*[ANY] * 4), findings)
    row.expect(found == texts, "another text")
    return row


def four_chats(folder: Path, model: str) -> Iterator[Row]:
    """A rank is killed and returns. Then the coordinator hangs, and the next one is killed."""
    with swarm(folder, model, [budget_mb(0.6, model)] * 4, 0.5, kind=Rank, **GROUP) as bench:
        yield bench.disaster(Role.RANK, "kill")
        coordinator, successor, *others = members = roles(bench.devices)
        texts = [chat.finish().text for chat in start_chats(members)]

        chats = start_chats(members)
        bench.begin_counting()
        coordinator.fault("hang")
        wait_until_named(bench, members, coordinator, "no progress")
        command = driver.COELD, "status", "--socket", others[0].socket
        said = " ".join(subprocess.run(command, capture_output=True, text=True).stdout.split())
        row = row_of(bench, "hang, four chats", coordinator, chats, texts)
        row.expect(f"The engine of {coordinator.name} makes no progress" in said, "not in status")
        leaders = {chat.details["coordinator"] for chat in chats}
        row.expect(leaders == {successor.name}, "another than the successor took over")
        yield row

        coordinator.wait(lambda status: status["engine"]["restarts"], RESTART_S_MAX)
        coordinator.fault("hang", False)
        coordinator, *others = roles(bench.devices)
        chats = start_chats([*others, others[0]])
        bench.begin_counting()
        coordinator.kill()
        wait_until_named(bench, others, coordinator, "away")
        yield row_of(bench, "kill, four chats", coordinator, chats, texts)
