"""The control bus carries gossip over MQTT, on either of two topologies or on both.

One rule covers both: publish on the home brokers, and subscribe on the brokers that one listens to.
Embedded: home is the broker inside this process, and a device listens at its neighbours' brokers.
External: the configured brokers are both, and all are used at once, so devices that reach different
ones still meet, and none waits for a dead broker. A message may then arrive several times: see
coeld.agent.bus.repeats.

With a swarm's key (`credentials`) every message is sealed, so any broker may carry it, and only
members reach an embedded broker, through the device's one port.

A link follows the path that is chosen for its device (coeld.agent.paths). The link on the new path
is made before the old one is closed, so that a change of path raises no suspicion.

A broken connection to a neighbour's broker, a neighbour leaving ours, and a last will all become
NeighbourLost: a reason to suspect, which the node weighs.

Two devices may have one identity (a cloned SD card). So the card of a device that connects to a
broker is sent to all who listen there under the same identity. The older device answers with its
own card, and the younger takes a new identity.
"""

import asyncio
import itertools
import logging
import ssl
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import structs

from coeld.agent.bus.broker import EmbeddedBroker
from coeld.agent.bus.garbage import Collector
from coeld.agent.bus.link import BrokerLink
from coeld.agent.bus.outdated import OutdatedMembers
from coeld.agent.bus.rejections import Rejections
from coeld.agent.bus.repeats import Repeats
from coeld.agent.bus.topics import Card, Topics, node_of_client
from coeld.agent.support.account_check import AccountCheck
from coeld.agent.support.tasks import aligned_delay_s
from coeld.errors import FrameError, StartError
from coeld.host.address import parse_ip, resolve
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import Broker, broker_at, split_address
from coeld.swarm.events import BrokersReached, Event, KeyChanging, MessageReceived, NeighbourLost
from coeld.swarm.perception.members import REKEY_S
from coeld.swarm.perception.neighbours import LINGER_S
from coeld.trust import SEALED
from coeld.wire.foreign import ForeignSender, foreign_sender
from coeld.wire.messages import Message, encode
from coeld.wire.status_network import BusLinkStatus, BusStatus, OtherSwarm

if TYPE_CHECKING:
    from coeld.agent.paths.finder import PathFinder
    from coeld.trust.credentials import Credentials

LINKS_MAX: Final = 64
WANTED_MAX: Final = 4 * LINKS_MAX
GIVE_UP_S: Final = 30.0
"""The link to a neighbour that is no seed is given up after being down for so long."""
SEED_CHECK_S: Final = 5.0
"""At this interval the bus checks whether any device is reached, and otherwise tries the seeds."""

log = logging.getLogger(__name__)


class ControlBus:
    """Call `start`, then `run` in a task; `publish`, `send` and `connect` work while it runs."""

    def __init__(
        self,
        config: Config,
        me: NodeId,
        incarnation: int,
        deliver: Callable[[Event], None],
        rng: Random,
        credentials: "Credentials | None" = None,
        give_way: Callable[[], None] = lambda: None,
        accounts: AccountCheck | None = None,
    ) -> None:
        """`give_way` is called if an older device has the same identity. With `accounts`, the
        embedded broker's clients and the neighbours' brokers must pass that check."""
        self._credentials, self._accounts = credentials, accounts
        self._give_way = give_way
        self._started_ns = time.time_ns()
        self._swarm = config.swarm
        self._network = config.network
        self._me = me
        self._incarnation = incarnation
        self._deliver = deliver
        self._rng = rng
        neighbours = self._swarm.neighbours
        self._seeds = [split_address("swarm.neighbours", text) for text in neighbours]
        self._brokers = [*map(broker_at, self._swarm.brokers)]
        self._topics = Topics(self._swarm.name)
        self._broker: EmbeddedBroker | None = None
        self._group: asyncio.TaskGroup | None = None
        self._links: dict[tuple[str, int], BrokerLink] = {}
        self._tasks: dict[tuple[str, int], asyncio.Task[None]] = {}
        self._numbers = itertools.count(rng.randrange(1 << 16))
        """Link numbers start at random, so that a twin's links do not displace ours at a broker."""
        self.paths: PathFinder | None = None
        """If it is None, a device is reached at the address that it advertises."""
        self.name_of: Callable[[NodeId], str] = str
        """It names a device for the log."""
        self._wanted: dict[NodeId, Address | None] = {}
        """It maps the devices to listen to onto their addresses; None while no path is chosen."""
        self._repeats = Repeats()
        self._tls: ssl.SSLContext | None = None
        self._reached = True
        self._cleared: set[tuple[tuple[str, int], str]] = set()
        """A value retained by an older version has been deleted from these brokers and topics."""
        self._clock = asyncio.get_running_loop().time
        self._rejections = Rejections()
        self._outdated = OutdatedMembers()
        self.apart: dict[str, OtherSwarm] = {}
        """It lists the host and swarm of devices of other swarms on the local network."""

    @property
    def port(self) -> int:
        """Return the embedded broker's port, or 0 without one."""
        return self._broker.port if self._broker else 0

    async def start(self) -> None:
        """Open the embedded broker. Raises StartError."""
        if any(broker.tls for broker in self._brokers):
            self._tls = _broker_tls(self._swarm.brokers_ca)
        if self._swarm.embedded:
            listens_at = "" if self._credentials else self._network.host
            calls = self._on_client_connected, self._on_client_gone, self._read_card
            port = self._network.mqtt_port
            broker = EmbeddedBroker(listens_at, port, self._topics, *calls, self._accounts)
            await broker.start()
            self._broker = broker

    async def run(self) -> None:
        """Keep all links up until cancelled; then close everything."""
        try:
            async with asyncio.TaskGroup() as self._group:
                try:
                    await self._keep_links()
                finally:
                    self._group = None  # it takes no new task while its links close
        finally:
            if self._broker:
                await self._broker.stop()

    async def _keep_links(self) -> None:
        collector = Collector(self._clock())
        for broker in self._brokers:
            self._listen_at(broker[:2], give_up_s=None, external=broker)
        for address in filter(None, self._wanted.values()):  # they came since `start`
            self._listen_at(address, give_up_s=GIVE_UP_S)
        while True:  # seeds are an introduction: return to them when no device is reached
            if self._broker and not any(link.node for link in self._links.values()):
                await self._listen_at_seeds()
            await asyncio.sleep(aligned_delay_s(SEED_CHECK_S))
            collector.poll(self._clock())

    def publish(self, message: Message) -> None:
        self._post(self._topics.everybody(self._me), encode(message))

    def send(self, to: NodeId, message: Message) -> None:
        self._post(self._topics.one(to, self._me), encode(message))

    def publish_home_assistant(self, topic: str, text: str) -> None:
        """Publish for Home Assistant on the user's brokers. Only discovery topics are retained: a
        retained state would revive a dead device whenever Home Assistant restarts. With
        swarm.home_assistant off, this only deletes what a broker has retained, once."""
        enabled = self._swarm.home_assistant
        retain = enabled and topic.endswith("/config")
        for broker in self._brokers:
            if (link := self._links.get(broker[:2])) and link.up:
                if not retain and (link.address, topic) not in self._cleared:
                    self._cleared.add((link.address, topic))
                    link.publish(topic, b"", retain=True)
                if enabled:
                    link.publish(topic, text.encode(), retain)

    def introduce(self, address: Address) -> None:
        """Listen to the broker of a member whose id is not known yet."""
        if self._broker:
            self._listen_at(address, give_up_s=GIVE_UP_S)

    def found(self, node: NodeId, host: str, port: int) -> None:
        """A device has turned up at this address: listen to its broker."""
        if self.paths and host and port:
            self.paths.hint(node, (host, port))
        self.connect(node, host, port)

    def connect(self, node: NodeId, host: str, port: int) -> None:
        """Listen to this neighbour's broker too. It is idempotent, and needs an embedded broker."""
        if not self._broker or not (host and port):
            return
        address: Address | None = host, port
        if self.paths:
            self.paths.retry(node)
            address = self.paths.address(node, (host, port))
        if node != self._me and (node in self._wanted or len(self._wanted) < WANTED_MAX):
            self._wanted[node] = address
        if address:
            self._listen_at(address, give_up_s=GIVE_UP_S)

    def use_path(self, node: NodeId, address: Address, reconnect: bool) -> None:
        """Move a device's link to this path. With `reconnect`, renew one that is there already."""
        if node not in self._wanted:
            return
        self._wanted[node] = address
        link = self._links.get(address)
        if link is None:
            self._listen_at(address, give_up_s=GIVE_UP_S)
        elif reconnect:
            link.renew()
        elif link.up:
            self._identify(link, node)

    def silent(self, for_s: float) -> list[NodeId]:
        """Return the devices on whose links nothing has arrived for so long."""
        since = self._clock() - for_s
        return [NodeId(k.node) for k in self._links.values() if k.node and k.received_at < since]

    def disconnect(self, node: NodeId) -> None:
        """Stop listening to this device's broker, unless the link has only just come up.

        A restarted device counts as dead until its first message arrives, and would suspect this
        one if the link closed. If it is still no neighbour after that, the node asks again.
        """
        self._wanted.pop(node, None)
        for link in self._links_to(node):
            if self._clock() - link.connected_at >= LINGER_S:
                self._tasks[link.address].cancel()

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection to the embedded broker through the one port."""
        if self._broker is None:
            return asyncio.Protocol()  # it has an outdated record of this device
        return self._broker.protocol()

    def moved(self, host: str, lost: bool) -> None:
        """This device's addresses have changed. If it has `lost` one, connections to the user's
        brokers may have died with it."""
        self._network = structs.replace(self._network, host=host)
        for link in self._links.values():
            if lost and link.external:
                link.renew()

    def rekeying(self) -> None:
        """The members change the swarm's key, though not at the same moment. Broken links and
        messages that cannot be opened are normal meanwhile."""
        self._rejections.log_nothing_until(self._clock() + REKEY_S)
        self._deliver(KeyChanging())

    def renewed(self) -> None:
        """Reconnect after a change of the swarm's key, which cuts off devices without the new
        one."""
        if self._broker:
            self._broker.disconnect_clients()
        for link in self._links.values():
            link.renew()

    def status(self) -> BusStatus:
        topologies = {"embedded": self._swarm.embedded, "external": self._brokers}
        return BusStatus(
            topology=" and ".join(name for name, used in topologies.items() if used),
            broker_port=self.port,
            broker_clients=self._broker.clients if self._broker else 0,
            broker_refused=self._broker.refused if self._broker else 0,
            malformed=dict(self._rejections.malformed),
            ignored=dict(self._rejections.ignored),
            older=list(self._rejections.older.values()),
            newer=list(self._rejections.newer.values()),
            apart=list(self.apart.values()),
            repeated=self._repeats.dropped,
            links=[
                BusLinkStatus(
                    host=link.address[0],
                    port=link.address[1],
                    node=None if link.node is None else NodeId(link.node),
                    up=link.up,
                    messages=link.messages,
                    dropped=link.dropped,
                    external=link.external is not None,
                    trouble=link.error,
                )
                for link in self._links.values()
            ],
        )

    # Inside

    async def _listen_at_seeds(self) -> None:
        """A host name may stand for several devices, as that of a headless service does."""
        for name, port in self._seeds:
            hosts = [] if parse_ip(name) else await resolve(name)
            if len(hosts) <= 1:
                self._listen_at((name, port), give_up_s=None)
            else:
                for host in hosts:
                    self._listen_at((host, port), give_up_s=GIVE_UP_S)

    def _links_to(self, node: str) -> list[BrokerLink]:
        return [link for link in self._links.values() if link.node == node and link.up]

    def _listen_at(
        self, address: tuple[str, int], give_up_s: float | None, external: Broker | None = None
    ) -> None:
        if address in self._links or self._group is None:
            return
        if len(self._links) >= LINKS_MAX:
            log.debug("not connecting to %s:%s: the limit is %d links", *address, LINKS_MAX)
            return
        if address == self._own:
            return
        number = next(self._numbers)
        calls = self._card, self._receive, self._on_link_changed
        tls = partial(self._tls_for, external)
        accounts = self._accounts.rule if self._accounts and not external else None
        link = BrokerLink(
            number, address, self._topics, self._me, *calls, self._rng, external, tls, accounts
        )
        self._links[address] = link
        self._tasks[address] = self._group.create_task(
            self._run_link(link, give_up_s), name=f"mqtt-link-{number}"
        )

    @property
    def _own(self) -> tuple[str, int]:
        """Return the address of this device's broker."""
        return (self._network.host, self.port) if self._broker else ("", 0)

    def _tls_for(self, external: Broker | None) -> ssl.SSLContext | None:
        if external is None:
            return self._credentials.mqtt if self._credentials else None
        return self._tls if external.tls else None

    def _card(self) -> bytes:
        """Return this device's card, which is its last will."""
        return self._sealed(Card(self._me, self._incarnation, self._own, self._started_ns))

    def _sealed(self, card: Card) -> bytes:
        return self._seal(self._topics.will(card.node), card.encode())

    def _read_card(self, topic: str, will: bytes) -> Card:
        """Open a last will, which is read when its device connects and again when it has gone.
        Raises FrameError."""
        return Card.decode(self._open(topic, will, again=True) or b"")

    def _seal(self, topic: str, payload: bytes) -> bytes:
        return self._credentials.sealer.seal(topic, payload) if self._credentials else payload

    def _open(self, topic: str, payload: bytes, again: bool = False) -> bytes | None:
        """Return the plaintext, or None for a replay. Raises FrameError."""
        if self._credentials:
            return self._credentials.sealer.open(topic, payload, again)
        if payload.startswith(SEALED):
            raise FrameError("it is sealed with a key: this device has to join (coeld join)")
        return payload

    async def _run_link(self, link: BrokerLink, give_up_s: float | None) -> None:
        try:
            await link.run(give_up_s)
        finally:
            del self._links[link.address], self._tasks[link.address]

    def _post(self, topic: str, payload: bytes) -> None:
        payload = self._seal(topic, payload)
        if self._broker:
            self._broker.publish(topic, payload)
        for broker in self._brokers:
            if link := self._links.get(broker[:2]):
                link.publish(topic, payload)

    def _receive(self, link: BrokerLink, topic: str, payload: bytes) -> None:
        sender = "unknown"
        if self._brokers and (copies := self._repeats.seen(topic, payload, self._clock())):
            self._rejections.note_duplicate(copies, self._clock())
            return
        try:
            kind, sender = self._topics.parse(topic, self._me)
            if sender == self._me:
                if topic == self._topics.one(sender, sender):
                    self._on_own_identity(self._read_card(self._topics.will(sender), payload), link)
                return
            if kind == "will":
                if self._read_card(topic, payload).node != sender:
                    raise FrameError("the MQTT will of another device")
                self._deliver(NeighbourLost(NodeId(sender)))
                return
            plaintext = self._open(topic, payload)
            if plaintext is None:
                self._repeats.dropped += 1
                return
            if foreign := foreign_sender(plaintext, sender):
                self._rejections.note_other_version(sender, link.address[0], foreign)
                return
            message = self._rejections.decode(NodeId(sender), plaintext)
            if message.sender != sender or message.swarm != self._swarm.name:
                raise FrameError("sender or swarm contradict the topic")
        except FrameError as exc:
            name = self.name_of(NodeId(sender))
            self._rejections.count_malformed(sender, name, exc, self._clock())
            return
        if isinstance(sifted := self._outdated.sift(message), ForeignSender):
            self._rejections.note_other_version(sender, link.address[0], sifted)
            return
        self._rejections.note_same_version(sender)
        if link.external is None and link.node != sender:
            self._identify(link, NodeId(sender))
        self._deliver(MessageReceived(NodeId(sender), sifted))

    def _identify(self, link: BrokerLink, node: NodeId) -> None:
        """Note whose broker a link leads to. Of two links to one device, keep the one on the chosen
        path, or else the older."""
        link.node = node
        wanted, twins = self._wanted.get(node), self._links_to(node)
        for twin in sorted(twins, key=lambda one: (one.address != wanted, one.number))[1:]:
            twin.node = None
            self._tasks[twin.address].cancel()
        if self.paths and link.address != wanted:
            self.found(node, *link.address)

    def _on_link_changed(self, link: BrokerLink) -> None:
        """A link came up or went down."""
        if link.external:
            reached = any(one.up and one.external for one in self._links.values())
            if not self._broker and reached != self._reached:
                self._reached = reached
                self._deliver(BrokersReached(reached))
        elif link.up and self.paths:  # the certificate at that address has been checked
            for node in [node for node, wanted in self._wanted.items() if wanted == link.address]:
                self._identify(link, node)
        elif link.node and not link.up:
            self._deliver(NeighbourLost(NodeId(link.node)))
            link.node = None

    def _on_client_connected(self, card: Card) -> None:
        """A device connected to our broker: listen to its broker in turn."""
        assert self._broker is not None
        if card.node == self._me:
            self._on_own_identity(card)
        else:
            self._broker.publish(self._topics.one(card.node, card.node), self._sealed(card))
            self.found(card.node, *card.mqtt)
            if (address := self._wanted.get(card.node)) and (link := self._links.get(address)):
                link.wake()

    def _on_own_identity(self, card: Card, link: BrokerLink | None = None) -> None:
        """Handle a card with this device's identity. It is usually an echo of our own."""
        if card.started_ns < self._started_ns:
            self._give_way()
        elif card.started_ns > self._started_ns:
            self.connect(card.node, *card.mqtt)
            if link and link.external:
                link.publish_card()

    def _on_client_gone(self, client: str) -> None:
        node = node_of_client(client)  # None: a person with mosquitto_sub
        if node and node != self._me:
            self._deliver(NeighbourLost(node))


def _broker_tls(ca_file: str) -> ssl.SSLContext:
    """Return a TLS context that checks the broker's certificate and name. Raises StartError."""
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
    except OSError as exc:  # ssl.SSLError too: no certificate in it
        raise StartError(
            f"swarm.brokers_ca = {ca_file!r} cannot be used: {exc.strerror or exc}. Name a file "
            "with the certificate (PEM) that your brokers' certificates are signed with."
        ) from exc
    if ca_file:  # home-made authorities seldom have the extensions that Python 3.13 began to want
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
