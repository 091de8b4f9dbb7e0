"""A model of what the owner has said, and of which devices have heard it. It does no I/O.

Each command is a statement about a subject, such as "alias x". Running members of one swarm know
the same statements. A later statement replaces those that its device knew; of statements that
were made without knowing of each other, any may hold. A history is a list of steps such as
"alias a x p1": a method of `Model` and of `Runner`, a device, and further arguments.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product
from random import Random

DEVICES = "a", "b", "c", "d"
KEYS = [f"k{number}" for number in range(1, 13)]
TOKENS = "t1", "t2", "t3", "t4"
ALIASES, PROMPTS = ("x", "y"), ("p1", "p2", "p3")
BASE, MODELS = "tiny", ("m1", "m2")
"""Every device starts with BASE, to which all aliases point."""
FILES = "swarm", "keys", "access", "identity", "members", "deletions", "aliases", BASE, *MODELS
FAULTS = "missing", "emptied", "zeroed", "cut", "flipped", "mistyped"
ACCESS = "key", "token", "member"
GONE = "gone"
WITHOUT_EFFECT = "ask", "doctor", "scrub", "damage_weights", "restore", "upgrade", "pause", "switch"
"""These steps change nothing that the owner has said."""


@dataclass(eq=False)
class Statement:
    subject: str
    values: set[str]
    replaces: set["Statement"] = field(repr=False)


@dataclass(eq=False)
class Device:
    name: str
    running: bool = False
    swarm: int = 0
    """This is 0 for a device that is alone or shut out."""
    shut_out: bool = False
    """It was removed, or was away during a removal, and still has the old swarm's key."""
    knows: set[Statement] = field(default_factory=set)
    revoked: set[str] = field(default_factory=set)
    """It has heard that these keys and tokens were revoked, and never forgets that."""
    faults: set[str] = field(default_factory=set)
    """These files have one bad copy, which the daemon has not seen yet."""
    unchecked: bool = False
    """It runs the broken release of an interrupted upgrade."""

    def about(self, *kinds: str) -> set[Statement]:
        return {each for each in self.knows if each.subject.startswith(kinds)}

    def allowed(self, subject: str) -> set[str]:
        """Return the values that the subject may have here; none if nothing was said."""
        said = {each for each in self.knows if each.subject == subject}
        latest = said.difference(*(each.replaces for each in said))
        return {value for each in latest for value in each.values}

    def has(self, subject: str) -> bool:
        return GONE not in (self.allowed(subject) or {GONE})


class Model:
    def __init__(self) -> None:
        self.devices = {name: Device(name) for name in DEVICES}
        self.used_names: set[str] = set()
        self.homes: dict[str, str] = {}
        """Maps each key that was made outside a swarm to the one device that it opens."""
        self._statements: list[Statement] = []
        self._swarms = 0

    def peers(self, device: Device) -> list[Device]:
        """Return the running devices that work with this one, including itself."""
        running = (each for each in self.devices.values() if each.running)
        return [each for each in running if each is device or each.swarm == device.swarm != 0]

    def apply(self, step: str) -> None:
        kind, name, *arguments = step.split()
        if kind not in WITHOUT_EFFECT:
            getattr(self, kind)(self.devices[name], *arguments)
        running = [device for device in self.devices.values() if device.running]
        for device in running * 2:  # the second round spreads what the first has revoked again
            device.knows = device.knows.union(*(peer.knows for peer in self.peers(device)))
            for subject in filter(device.has, device.revoked):
                self._say(device, subject, GONE)
            device.revoked |= {e.subject for e in device.about("key", "token") if GONE in e.values}
            device.faults.clear()

    def possible_steps(self) -> list[str]:
        return [
            " ".join([kind, device.name, *arguments])
            for device in self.devices.values()
            for kind, *arguments in self._possible(device)
        ]

    def _possible(self, device: Device) -> Iterator[tuple[str, ...]]:
        intact = [name for name in FILES if name not in device.faults]
        yield from product(["damage"], intact, FAULTS)
        yield from product(["damage_spare"], intact, FAULTS)
        yield ("doctor",)
        if not device.running:
            yield from [("start",), ("lose_aliases",)]
            if device.swarm or device.shut_out:
                yield ("restore",)
            return
        yield from [("stop",), ("power_cut",), ("scrub",)]
        if device.swarm or device.shut_out:
            yield ("leave",)
        if not device.shut_out:
            yield from self._commands(device)
            revocations = [*self._revocations(device)]
            yield from revocations
            yield from (("cut_during", n, *step) for n, step in product("0123", revocations))

    def _commands(self, device: Device) -> Iterator[tuple[str, ...]]:
        peers = self.peers(device)
        yield ("ask",)
        yield from product(["key_add"], self._unused(KEYS), ["ask", "owner"])
        yield from product(["alias"], ALIASES, PROMPTS)
        yield from (("alias_rm", name) for name in ALIASES if device.has(f"alias {name}"))
        for name in MODELS:
            installed = device.has(f"model {name} {device.name}")
            yield from product(["model_rm", "model_delete"] if installed else ["model_add"], [name])
        if not device.swarm:
            others = (each for each in self.devices.values() if each is not device)
            inviters = [each.name for each in others if each.running and not each.shut_out]
            yield from product(["join"], inviters)
            return
        yield from product(["token_add"], self._unused(TOKENS))
        if peers[1:]:
            yield ("damage_weights",)
            yield from (("ask_during", *step) for step in self._disturbances(device))
        if device.unchecked:
            yield ("rollback",)
        elif not any(peer.unchecked for peer in peers):
            yield from [("upgrade",), ("broken_upgrade",)]

    def _disturbances(self, device: Device) -> Iterator[tuple[str, ...]]:
        """Yield the steps that may happen while the device forwards its answers."""
        peers = self.peers(device)
        for peer in (each for each in peers if each is not device):
            yield from product(["power_cut", "stop", "pause"], [peer.name])
            installed = (name for name in MODELS if peer.has(f"model {name} {peer.name}"))
            yield from product(["switch"], [peer.name], installed)
        for kind, name in self._revocations(device):
            yield kind, device.name, name
        if not any(peer.unchecked for peer in peers):
            yield "upgrade", device.name

    def _revocations(self, device: Device) -> Iterator[tuple[str, ...]]:
        for name in KEYS:
            home = self.homes.get(f"key {name}", device.name)
            if device.has(f"key {name}") and (home == device.name or device.has(f"member {home}")):
                yield "key_remove", name
        yield from (("token_revoke", name) for name in TOKENS if device.has(f"token {name}"))
        for name in DEVICES:
            if name != device.name and device.has(f"member {name}"):
                yield "remove", name

    def _unused(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if name not in self.used_names]

    def _say(self, device: Device, subject: str, *values: str) -> None:
        self.used_names.add(subject.split()[1])
        self._statements.append(Statement(subject, {*values}, {*device.knows}))
        device.knows.add(self._statements[-1])

    # The steps

    def start(self, device: Device) -> None:
        device.running = True

    def stop(self, device: Device) -> None:
        device.running = False

    power_cut = stop

    def cut_during(self, device: Device, _writes: str, kind: str, name: str) -> None:
        getattr(self, kind)(device, name)

    def ask_during(self, _device: Device, *step: str) -> None:
        self.apply(" ".join(step))

    def damage(self, device: Device, file: str, _fault: str) -> None:
        device.faults.add(file)

    damage_spare = damage

    def lose_aliases(self, device: Device) -> None:
        device.knows -= device.about("alias")

    def key_add(self, device: Device, name: str, right: str) -> None:
        self._say(device, f"key {name}", right)
        if not device.swarm:
            self.homes[f"key {name}"] = device.name

    def key_remove(self, device: Device, name: str) -> None:
        self._say(device, f"key {name}", GONE)

    def token_add(self, device: Device, name: str) -> None:
        self._say(device, f"token {name}", "valid")

    def token_revoke(self, device: Device, name: str) -> None:
        self._say(device, f"token {name}", GONE)

    def alias(self, device: Device, name: str, prompt: str) -> None:
        self._say(device, f"alias {name}", prompt)

    def alias_rm(self, device: Device, name: str) -> None:
        self._say(device, f"alias {name}", GONE)

    def model_add(self, device: Device, name: str) -> None:
        self._say(device, f"model {name} {device.name}", "installed")

    def model_rm(self, device: Device, name: str) -> None:
        self._say(device, f"model {name} {device.name}", GONE)

    def model_delete(self, device: Device, name: str) -> None:
        for holder in DEVICES:
            if holder == device.name or "present" in device.allowed(f"member {holder}"):
                self._say(device, f"model {name} {holder}", GONE)

    def join(self, device: Device, inviter_name: str) -> None:
        """The swarm's aliases win. The newcomer adds only those whose names are new."""
        inviter = self.devices[inviter_name]
        if not inviter.swarm:
            inviter.swarm = self._swarms = self._swarms + 1
            self._say(inviter, f"member {inviter.name}", "present")
        brought = {name: device.allowed(f"alias {name}") for name in ALIASES}
        device.swarm, device.knows = inviter.swarm, device.about("model", "key") | inviter.knows
        self._say(device, f"member {device.name}", "present")
        for name, prompts in brought.items():
            if prompts - {GONE} and not inviter.has(f"alias {name}"):
                self._say(device, f"alias {name}", *prompts, *inviter.allowed(f"alias {name}"))

    def leave(self, device: Device) -> None:
        for peer in self.peers(device):
            self._say(peer, f"member {device.name}", GONE)
        if device.shut_out:  # it may have met other devices that are shut out
            for subject in {each.subject for each in self._statements}:
                if subject.startswith(ACCESS):
                    continue
                said = (each.values for each in self._statements if each.subject == subject)
                self._say(device, subject, *(device.allowed(subject) or {GONE}).union(*said))
        own = {each for each in device.knows if self.homes.get(each.subject) == device.name}
        device.knows -= device.about(*ACCESS) - own
        device.swarm, device.shut_out = 0, False

    def remove(self, device: Device, name: str) -> None:
        """Members that are away are shut out too. Whatever could invite a device is revoked."""
        kept = [peer for peer in self.peers(device) if peer.name != name]
        for other in self.devices.values():
            if other not in kept:
                self._say(device, f"member {other.name}", GONE)
                if other.swarm == device.swarm:
                    other.swarm, other.shut_out = 0, True
        for each in device.about("key", "token"):
            if each.values & {"owner", "valid"}:
                self._say(device, each.subject, GONE)

    def broken_upgrade(self, device: Device) -> None:
        for peer in self.peers(device):
            peer.unchecked = True

    def rollback(self, device: Device) -> None:
        for peer in self.peers(device):
            peer.unchecked = False


def generate(seed: int, length: int) -> list[str]:
    """Each seed favours some kinds of steps, so that these meet each other often."""
    rng, model, history = Random(seed), Model(), []
    weights = {"start": 6, "join": 10, "leave": 1, "remove": 2, "rollback": 3, "damage": 5}
    while len(history) < length:
        started = {step.split()[1] for step in history}
        by_kind: dict[str, list[str]] = {}
        for step in model.possible_steps():
            kind, name, *_ = step.split()
            if kind == "leave" and model.devices[name].shut_out:
                kind = "join"  # or most devices would soon be shut out
            if kind == "start" or name in started:
                by_kind.setdefault(kind, []).append(step)
        chances = [weights.setdefault(kind, rng.choice([1, 1, 5])) for kind in by_kind]
        (steps,) = rng.choices([*by_kind.values()], chances)
        history.append(rng.choice(steps))
        model.apply(history[-1])
    return history


def parse(text: str) -> list[str]:
    """Steps are separated by semicolons or lines."""
    return [step.strip() for step in text.replace(";", "\n").splitlines() if step.strip()]
