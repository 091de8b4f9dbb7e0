"""Performs a history on real daemons, and compares them with the model after every step.

1. Access that was taken away returns only by the owner's word. This is checked at once: a device
   that knew of a revocation must not accept the key even until it has met the others.
2. Nothing of the owner's is lost: keys, members, aliases and models are as the model says, once
   the running members have exchanged what they know.
3. An answer has the same text whichever member computes it, and ends unless its own device stops.
"""

import json
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

from coeld.state_files import spare_of
from coeld.store.store import Store
from lab.daemons.agents import ROOT
from lab.daemons.driver import free_ports
from lab.models.tiny_gguf import write_tiny_llama
from tests.harness.damage import damage, overwrite
from tests.harness.deploy_hosts import BROKEN, deploy, power_off
from tests.harness.histories.boards import WAIT_S, Board, CommandFailed, ForkServer, eventually
from tests.harness.histories.client import SteadyClient
from tests.harness.histories.model import ALIASES, BASE, DEVICES, GONE, MODELS, Device, Model


class Violation(Exception):
    """A rule is broken in a way that waiting cannot mend."""


class HistoryFailed(AssertionError):
    """Has the steps up to the failing one, and the command that replays them."""


def run(history: Sequence[str], folder: Path, sources: Sequence[Path] = (ROOT,)) -> None:
    """Devices start with the code in the first of `sources`, and upgrade to the last."""
    with ExitStack() as stack:
        servers = [*map(ForkServer, sources)]
        for server in servers:
            stack.enter_context(server.process)
        runner = Runner(folder, servers)
        for count, step in enumerate(history, 1):
            print(f"{time.strftime('%T')} {count:3} {step}", flush=True)
            try:
                runner.perform(step)
            except Exception as exc:
                options = "".join(f"--source {each} " for each in sources if [*sources] != [ROOT])
                raise HistoryFailed(
                    f"step {count}, {step}: {exc}\nLogs: {folder}/*/daemon.err. To replay:\n"
                    f"python -m tests.harness.histories {options}'{'; '.join(history[:count])}'"
                ) from exc


class Runner:
    def __init__(self, folder: Path, servers: list[ForkServer]) -> None:
        self.model, self._folder, self._rng = Model(), folder, Random(0)
        ports = free_ports(2 * len(DEVICES))
        self.boards = {
            name: Board(folder / name, servers, (port, api_port), ports[::2])
            for name, port, api_port in zip(DEVICES, ports[::2], ports[1::2], strict=True)
        }
        self._keys: dict[str, str] = {}
        self._token_ids: dict[str, str] = {}
        self._blobs: dict[str, dict[str, bytes]] = {}
        self._damaged: dict[str, set[Path]] = {name: set() for name in DEVICES}
        self._edits: dict[Path, bytes] = {}
        self._backups: dict[Board, bytes] = {}
        self._answers: set[str] = set()
        self._long_answers: set[str] = set()
        self._version = 1
        first, *others = self.boards.values()
        self.model_add(first, BASE)
        for board in others:
            shutil.copytree(first.store, board.store)

    def perform(self, step: str) -> None:
        if step not in self.model.possible_steps():
            raise ValueError("the model does not allow this step here")
        kind, name, *arguments = step.split()
        devices = self.model.devices.values()
        revoked = {device: self._revoked(device) for device in devices}
        getattr(self, kind)(self.boards[name], *arguments)
        self.model.apply(step)
        if kind not in ("start", "join"):  # these learn from others, which takes a moment
            revoked[self.model.devices[name]] = self._revoked(self.model.devices[name])
        running = [device for device in devices if device.running]

        def check() -> None:
            for device in running:
                self._check_safety(device, revoked[device])
            for device in running:
                self._check_files(device)
                if not device.shut_out:
                    self._check_members(device)
                    self._check_access(device)
                    self._check_aliases(device)

        eventually(check)

    # The checks

    def _revoked(self, device: Device) -> list[str]:
        return [name for name in self._keys if f"key {name}" in device.revoked]

    def _accepts(self, board: Board, name: str) -> bool:
        code = board.over_tcp("GET", "/api/version", key=self._keys[name])
        assert code in (200, 401), f"{board.name} answers the key {name} with {code}"
        return code == 200

    def _models(self, device: Device) -> list[str]:
        return [BASE, *(name for name in MODELS if device.has(f"model {name} {device.name}"))]

    def _check_safety(self, device: Device, revoked: list[str]) -> None:
        board = self.boards[device.name]
        if not board.running:
            raise Violation(f"{board.name} has exited: {board.output('daemon.err')[-2000:]}")
        for name in revoked:
            if self._accepts(board, name):
                raise Violation(f"{board.name} accepts the revoked key {name}")
        for name in [BASE] if device.shut_out else self._models(device):
            paths = {board.store / "blobs" / blob for blob in self._blobs[name]}
            if lost := [path for path in paths - self._damaged[board.name] if not path.exists()]:
                raise Violation(f"{board.name} has deleted {len(lost)} weight files of {name}")

    def _check_files(self, device: Device) -> None:
        """A damaged file is repaired, or else named; then the owner runs `coeld doctor --fix`."""
        board, damaged = self.boards[device.name], self._damaged[device.name]
        for path in [*damaged]:
            copies = [_content(path), self._blobs[BASE].get(path.name) or _content(spare_of(path))]
            if copies[0] != copies[1] and str(path) in str(board.status()):
                self.doctor(board)
            assert copies[0] == copies[1], f"{path} is not repaired"
            damaged.remove(path)
            edit = self._edits.pop(path, None)
            if edit and edit not in map(_content, path.parent.glob(f"{path.name}.*")):
                raise Violation(f"the rejected edit of {path} was not kept")
        for name in [BASE] if device.shut_out else self._models(device):
            assert name in Store(board.store).names(), f"{board.name} has lost the model {name}"

    def _check_members(self, device: Device) -> None:
        board, wanted = self.boards[device.name], [peer.name for peer in self.model.peers(device)]
        status = board.status()
        present = _present(status)
        assert present == wanted, f"{board.name} works with {present}, not {wanted}"
        assert status["network"]["encrypted"] == bool(device.swarm), f"{board.name}: swarm key"
        listed = {board.name, *(each["name"] for each in status["network"]["members"])}
        for name in DEVICES:
            found = "present" if name in listed else GONE
            allowed = device.allowed(f"member {name}") or {found}
            assert found in allowed, f"{board.name} lists {name} as {found}"

    def _check_access(self, device: Device) -> None:
        board = self.boards[device.name]
        for name in self._keys:
            home = self.model.homes.get(f"key {name}", board.name)
            if home == board.name and device.has(f"key {name}"):
                assert self._accepts(board, name), f"{board.name} has lost the key {name}"
            else:
                assert not self._accepts(board, name), f"{board.name} accepts the key {name}"
        if device.swarm and self._token_ids:
            tokens = board.request("/tokens/list", {})[1]["tokens"]
            valid = {each["id"] for each in tokens if each["state"] == "valid"}
            for name, token_id in self._token_ids.items():
                found = "valid" if token_id in valid else GONE
                allowed = device.allowed(f"token {name}") or {GONE}
                assert found in allowed, f"{board.name} has the token {name} as {found}"

    def _check_aliases(self, device: Device) -> None:
        board, first = self.boards[device.name], self.boards[self.model.peers(device)[0].name]
        for name in self.model.used_names.intersection(ALIASES):
            found, allowed = _prompt(board, name), device.allowed(f"alias {name}") or {GONE}
            assert found in allowed, f"{board.name} has the alias {name} as {found}, not {allowed}"
            assert found == _prompt(first, name), f"{board.name} and {first.name} differ on {name}"

    # The steps

    def start(self, board: Board) -> None:
        try:
            board.start()
        except CommandFailed as exc:
            if not any(str(path) in str(exc) for path in self._damaged[board.name]):
                raise
            self.doctor(board)
            board.start()

    def stop(self, board: Board) -> None:
        board.stop()

    def power_cut(self, board: Board) -> None:
        board.kill()

    def cut_during(self, board: Board, writes: str, kind: str, name: str) -> None:
        """Cut the power after so many writes of a command. The owner repeats it if it has failed,
        and is then told that there is nothing left to revoke, or succeeds."""
        countdown = board.root / "daemon.countdown"
        staying = {*_present(board.status())} - {name}
        countdown.write_bytes(bytes(int(writes)))
        confirmed = False
        with suppress(CommandFailed):
            getattr(self, kind)(board, name)
            confirmed = True
        board.kill()
        countdown.unlink()
        board.start()

        def check() -> None:
            assert staying <= {*_present(board.status())}, f"{board.name} misses a member"

        if not confirmed:
            eventually(check)
            with suppress(CommandFailed):
                getattr(self, kind)(board, name)

    def damage(self, board: Board, file: str, fault: str, spare: bool = False) -> None:
        """A file that the device does not have is skipped."""
        for folder in board.state, board.store, board.store / "models":
            path = folder / f"{file}.json"
            if (content := _content(path)) and content == _content(spare_of(path)):
                self._damaged[board.name].add(path)
                target = spare_of(path) if spare else path
                if fault == "missing":
                    target.unlink()
                elif fault == "mistyped":  # an edit without the checksum line, as the manual says
                    fields = json.loads(content)
                    fields[min(fields, default="k")] = [1]
                    self._edits[target] = json.dumps(fields).encode()
                    overwrite(target, self._edits[target])
                else:
                    damage(target, fault, self._rng)

    def damage_spare(self, board: Board, file: str, fault: str) -> None:
        self.damage(board, file, fault, spare=True)

    def damage_weights(self, board: Board) -> None:
        path = board.store / "blobs" / self._rng.choice(sorted(self._blobs[BASE]))
        self._damaged[board.name].add(path)
        damage(path, "flipped", self._rng)

    def lose_aliases(self, board: Board) -> None:
        for name in "aliases.json", "aliases.json.spare":
            (board.store / name).unlink(missing_ok=True)
            self._edits.pop(board.store / name, None)

    def restore(self, board: Board) -> None:
        """Put back the swarm.json that the device had just after joining."""
        for name in "swarm.json", "swarm.json.spare":
            (board.state / name).write_bytes(self._backups[board])
            self._edits.pop(board.state / name, None)

    def doctor(self, board: Board) -> None:
        with suppress(CommandFailed):  # it also reports members that are away
            board.coeld("doctor", "--fix")

    def scrub(self, board: Board) -> None:
        """Wait for one whole run of the daemon's weekly check."""
        wanted = board.output("daemon.out").count("scrubbed") + 2

        def check() -> None:
            assert board.output("daemon.out").count("scrubbed") >= wanted, "no scrub has ended"

        eventually(check)

    def ask(self, board: Board) -> None:
        def check() -> None:
            question = {"model": BASE, "prompt": "One two", "max_tokens": 8, "temperature": 0}
            code, reply = board.request("/v1/completions", question)
            assert code == 200, reply
            self._answers.add(reply["choices"][0]["text"])

        eventually(check)
        assert len(self._answers) == 1, f"the answer has changed: {self._answers}"

    def ask_during(self, board: Board, kind: str, name: str, *arguments: str) -> None:
        """Perform a step while a client keeps asking. The board is paused, so that it forwards. A
        key that the step revokes is the client's."""
        revokes = kind == "key_remove" and self._accepts(board, arguments[0])
        client = SteadyClient(board, self._keys[arguments[0]] if revokes else "")

        def is_forwarded() -> None:
            assert client.coordinators.keys() - {board.name}, f"{board.name} forwards nothing"

        def goes_on() -> None:
            assert client.refusals[401] if revokes else client.coordinators.total() > answers

        self.pause(board)
        client.start()
        try:
            eventually(is_forwarded)
            getattr(self, kind)(self.boards[name], *arguments)
            for _ in range(2):  # the second answer has begun after the step
                answers = client.coordinators.total()
                eventually(goes_on)
        finally:
            client.finish()
        for each in {board, self.boards[name]}:
            if each.running:
                each.coeld("resume")
        self._long_answers |= client.texts
        assert len(self._long_answers) == 1, f"the answer has changed: {self._long_answers}"
        for text, error in client.broken:
            assert kind == "upgrade", f"an answer broke off: {error}"
            assert min(self._long_answers).startswith(text), f"a broken answer differs: {text}"

    def pause(self, board: Board) -> None:
        board.coeld("pause")

    def switch(self, board: Board, name: str) -> None:
        """Have the swarm open another model, and close it again."""

        def check() -> None:
            question = {"model": name, "prompt": "One", "keep_alive": 0, "stream": False}
            code, reply = board.request("/api/generate", question | {"options": {"num_predict": 8}})
            assert code == 200, reply

        eventually(check)

    def key_add(self, board: Board, name: str, right: str) -> None:
        self._keys[name] = board.coeld("key", "add", name, *["--owner"] * (right == "owner"))

    def key_remove(self, board: Board, name: str) -> None:
        board.coeld("key", "remove", name)

    def token_add(self, board: Board, name: str) -> None:
        self._token_ids[name] = json.loads(board.coeld("invite", "--token", "--json"))["id"]

    def token_revoke(self, board: Board, name: str) -> None:
        board.coeld("invite", "--revoke", self._token_ids[name])

    def alias(self, board: Board, name: str, prompt: str) -> None:
        board.coeld("model", "cp", BASE, name, "--system", prompt)

    def alias_rm(self, board: Board, name: str) -> None:
        board.coeld("model", "rm", name)

    def model_add(self, board: Board, name: str) -> None:
        file, store = self._folder / f"{name}.gguf", Store(board.store)
        if not file.exists():
            write_tiny_llama(file, layers=1, seed=(BASE, *MODELS).index(name))

        def add() -> None:
            if name in store.names():  # a copy that the model does not count on
                board.coeld("model", "rm", name, "--force")
            board.coeld("model", "add", str(file))

        eventually(add)  # the daemon may hold the store's lock
        paths = map(store.blob_path, store.manifest(name).blobs())
        self._blobs[name] = {path.name: path.read_bytes() for path in paths}

    def model_rm(self, board: Board, name: str) -> None:
        eventually(lambda: board.coeld("model", "rm", name, "--force"))

    def model_delete(self, board: Board, name: str) -> None:
        code = board.over_tcp("DELETE", "/api/delete", {"model": name})
        assert code == 200, f"/api/delete answers with {code}"

        def check() -> None:
            for peer in self._peers(board):
                assert name not in Store(peer.store).names(), f"{peer.name} still has {name}"

        eventually(check)

    def join(self, board: Board, inviter_name: str) -> None:
        inviter = self.boards[inviter_name]
        code = json.loads(inviter.coeld("invite", "--json"))["code"]

        def check() -> None:
            assert inviter.status()["network"]["encrypted"], f"{inviter.name} has no swarm key"

        eventually(check)
        board.coeld("join", code, "--at", f"127.0.0.1:{inviter.port}")
        for each in board, inviter:
            self._backups.setdefault(each, (each.state / "swarm.json").read_bytes())

    def leave(self, board: Board) -> None:
        board.coeld("leave")
        del self._backups[board]

    def remove(self, board: Board, name: str) -> None:
        board.coeld("remove", name, "--gone", "--yes")

    def upgrade(self, board: Board) -> None:
        self._version += 1
        limits = f"--timeout={WAIT_S}", "--drain-timeout=1"  # `ask_during` never pauses its client
        succeeded, said = deploy(self._peers(board), str(self._version), *limits)
        assert succeeded, said

    def broken_upgrade(self, board: Board) -> None:
        """Switch to a broken release, and leave it running until the step `rollback`."""
        self._version += 1
        peers, version = self._peers(board), f"{self._version}{BROKEN}"
        peers[-1].after["switch"] = power_off
        _, said = deploy(peers, version, "--together")
        assert {peer.version for peer in peers} == {version}, said

    def rollback(self, board: Board) -> None:
        _, said = deploy(self._peers(board), board.version, "--timeout=0")
        assert not any(peer.version.endswith(BROKEN) for peer in self._peers(board)), said

    def _peers(self, board: Board) -> list[Board]:
        return [self.boards[peer.name] for peer in self.model.peers(self.model.devices[board.name])]


def _content(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None


def _present(status: dict) -> list[str]:
    return sorted(each["name"] for each in status["node"]["members"] if each["status"] == "alive")


def _prompt(board: Board, alias: str) -> str:
    code, reply = board.request("/api/show", {"model": alias})
    assert code in (200, 404), reply
    return reply.get("system", "") if code == 200 else GONE
