"""The embedded MQTT broker is amqtt behind a listener that lets in only what is needed.

Devices publish on their own broker, from inside the process, and listen at the brokers of their
neighbours. So a client here connects (with a last will), subscribes, pings, leaves; it never
publishes. The reader below parses nothing but the fixed header of each packet, and ends connections
that claim large packets, send other kinds, or go silent: amqtt itself would buffer 256 MB for
anyone, keep half-open connections for ever, and never report that a client is gone. The writer
never waits: a subscriber that does not read is cut off once its buffer is full, instead of
collecting one task per message.
"""

import asyncio
import logging
import re
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from amqtt.adapters import StreamReaderAdapter, StreamWriterAdapter
from amqtt.broker import Broker
from amqtt.contexts import Action
from amqtt.errors import AMQTTError, MQTTError, NoDataError
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin
from amqtt.session import Session

from coeld.agent.bus.patches import Subscriptions, deliver_now
from coeld.agent.bus.topics import Card, Topics, node_of_client
from coeld.agent.support.account_check import AccountCheck
from coeld.agent.support.tasks import run_until
from coeld.errors import FrameError, StartError
from coeld.host.tcp import listen
from coeld.ids import NodeId

CLIENTS_MAX: Final = 64
PACKET_BYTES_MAX: Final = 4096
"""This bounds a client's packet. Ours send at most a CONNECT with a last will: about 100 bytes."""
BUFFERED_BYTES_MAX: Final = 2 * PACKET_BYTES_MAX
SUBSCRIPTIONS_MAX: Final = 8
"""One client may have so many subscriptions. Ours make three."""
CLOSE_S: Final = 0.3
"""A stopping broker waits this long for its connections to end."""
CONNECT_S: Final = 5.0
"""A client has so long from its TCP connection to a complete CONNECT."""
IDLE_S: Final = 60.0
"""A client is cut off after so long without a packet, whatever keep-alive it asked for."""
KEEP_ALIVE_GRACE_S: Final = 5
"""This is added to a client's keep-alive before it counts as gone."""
UNREAD_BYTES_MAX: Final = 4 << 20
"""A slow subscriber may leave so much in its buffer."""

CONNECT, SUBSCRIBE, UNSUBSCRIBE, PINGREQ, DISCONNECT = 1, 8, 10, 12, 14
ALLOWED_KINDS: Final = frozenset((CONNECT, SUBSCRIBE, UNSUBSCRIBE, PINGREQ, DISCONNECT))
CLIENT_ID: Final = re.compile(r"[0-9a-zA-Z_-]{1,64}\Z")

_PARSER_ERRORS: Final = (
    AMQTTError,
    MQTTError,
    NoDataError,
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    struct.error,
    OSError,
)
"""amqtt raises these on malformed packets, as fuzzing has shown."""

log = logging.getLogger(__name__)


class EmbeddedBroker:
    """Runs an MQTT broker inside this process.

    `met` gets the card (last will) of each device that connects, `lost` the client id of each
    client that has gone. `read_card` decodes a card from a will's topic and message.
    """

    def __init__(
        self,
        host: str,
        port: int,
        topics: Topics,
        met: Callable[[Card], None],
        lost: Callable[[str], None],
        read_card: Callable[[str, bytes], Card] = lambda _topic, will: Card.decode(will),
        accounts: AccountCheck | None = None,
    ) -> None:
        """With an empty `host` it does not listen itself, and `protocol` serves connections.
        With `accounts`, it serves only the clients that pass that check."""
        self._host, self._accounts = host, accounts
        self._rules = {"topics": topics, "met": met, "lost": lost, "read_card": read_card}
        self._broker: Broker | None = None
        self._server: asyncio.Server | None = None
        self._transports: set[asyncio.WriteTransport] = set()
        self._last_client_left = asyncio.Event()
        self.port = port
        """It listens on this port; 0 becomes a free one when it starts."""
        self.refused = 0
        """It counts the connections that broke a rule."""

    @property
    def clients(self) -> int:
        return len(self._transports)

    async def start(self) -> None:
        """Raises StartError when the address cannot be used."""
        for name in ("amqtt", "transitions"):  # they report every stray byte of every client
            logging.getLogger(name).setLevel(logging.CRITICAL)
        broker = Broker(
            {
                "listeners": {"default": {"type": "external"}},
                "plugins": {f"{__name__}.Rules": self._rules},
                "timeout_disconnect_delay": KEEP_ALIVE_GRACE_S,
            }
        )
        broker._subscriptions = Subscriptions()
        await broker.start()
        self._broker = broker
        if not self._host:
            return
        remedy = (
            "Another program may use that port: choose another network.mqtt_port (0 = any free "
            "one), or check network.host"
        )
        try:
            sock = listen(self._host, self.port, "the MQTT broker cannot listen", remedy)
        except StartError:
            await broker.shutdown()
            raise
        self._server = await asyncio.start_server(self._serve, sock=sock, limit=BUFFERED_BYTES_MAX)
        self.port = self._server.sockets[0].getsockname()[1]

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to all subscribers, with QoS 0."""
        if self._broker:
            deliver_now(self._broker, topic, payload)

    def protocol(self) -> asyncio.Protocol:
        """Serves one connection that somebody else has accepted."""
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(BUFFERED_BYTES_MAX), self._serve)

    def disconnect_clients(self) -> None:
        for transport in self._transports:
            transport.abort()

    async def stop(self) -> None:
        if self._server:
            self._server.close()
        for transport in self._transports:
            transport.close()
        if self._transports:  # amqtt's shutdown hangs on a session whose reader has yet to start
            self._last_client_left.clear()
            await run_until(asyncio.sleep(CLOSE_S), self._last_client_left.wait())
        if self._broker:
            await self._broker.shutdown()
            self._broker = None

    async def _serve(self, stream: asyncio.StreamReader, out: asyncio.StreamWriter) -> None:
        """Serve one client until its connection ends."""
        reader, writer, sock = _Reader(stream), _Writer(out), out.get_extra_info("socket")
        admitted = self._accounts is None or await self._accounts.admits_caller(sock)
        if not admitted or self._broker is None or len(self._transports) >= CLIENTS_MAX:
            self.refused += 1
            out.transport.abort()
            return
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._transports.add(out.transport)
        try:
            await self._broker.external_connected(reader, writer, "default")
        except _PARSER_ERRORS as exc:
            reader.broken = reader.broken or repr(exc)
        finally:
            self._transports.discard(out.transport)
            if not self._transports:
                self._last_client_left.set()
            out.transport.abort()
            if reader.broken:
                self.refused += 1
                log.debug("closed an MQTT client: %s", reader.broken)


class _Reader(StreamReaderAdapter):  # type: ignore[misc]
    """Hands amqtt whole packets that keep the rules; everything else is the end of the stream."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        super().__init__(stream)
        self._packet = b""
        self._seen_connect = False
        self._ended = False
        self.broken = ""
        """It names the rule that the client broke, if any."""

    async def read(self, n: int = -1) -> bytes:
        if n == 0:
            return b""
        if not self._packet and not self._ended:
            try:
                async with asyncio.timeout(IDLE_S if self._seen_connect else CONNECT_S):
                    self._packet = await self._next_packet()
            except TimeoutError:
                self._break("silent for too long")
            except asyncio.CancelledError:  # keep-alive expired, or the broker stops
                self._ended = True
                raise
            except (asyncio.IncompleteReadError, OSError):
                self._ended = True
        if not self._ended and n > len(self._packet):
            self._break(f"a field of {n} bytes in a packet with {len(self._packet)} left")
        if self._ended:
            # amqtt waits for a session's end only after its reader has first yielded. It would miss
            # an earlier end, and keep the session's tasks for ever.
            await asyncio.sleep(0)
            raise asyncio.IncompleteReadError(b"", n)
        data, self._packet = self._packet[:n], self._packet[n:]
        return data

    async def _next_packet(self) -> bytes:
        """Read a packet's fixed header and body. Raises IncompleteReadError if it breaks a rule."""
        header = await self._reader.readexactly(1)
        kind = header[0] >> 4
        length, shift = 0, 0
        while True:
            byte = await self._reader.readexactly(1)
            header += byte
            length |= (byte[0] & 0x7F) << shift
            shift += 7
            if byte[0] < 0x80 or shift > 21:
                break
        if kind not in ALLOWED_KINDS:
            self._break(f"a packet of kind {kind}, which clients must not send here")
        elif (kind == CONNECT) == self._seen_connect:
            self._break("the first packet, and no other, must be CONNECT")
        elif length > PACKET_BYTES_MAX:
            self._break(f"a packet of {length} bytes, at most {PACKET_BYTES_MAX} are allowed")
        if self._ended:
            raise asyncio.IncompleteReadError(b"", 1)
        self._seen_connect = True
        return bytes(header + await self._reader.readexactly(length))

    def _break(self, rule: str) -> None:
        self._ended, self.broken = True, rule


class _Writer(StreamWriterAdapter):  # type: ignore[misc]
    """Writes without waiting; cuts off whoever does not read."""

    def write(self, data: bytes) -> None:
        transport = self._writer.transport
        if transport.is_closing():
            return
        if transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            transport.abort()
            return
        transport.write(data)

    async def drain(self) -> None:
        """Return at once, because `write` bounds the buffer."""

    async def close(self) -> None:
        self._writer.transport.close()


class Rules(BaseAuthPlugin, BaseTopicPlugin):  # type: ignore[misc]
    """This amqtt plugin decides who may connect and subscribe, and reports who comes and goes.

    Any client that gets here may connect (coeld.trust.listener or coeld.trust.accounts has admitted
    it), but it may leave only its own will, and subscribe only to this swarm.
    """

    @dataclass
    class Config:
        """EmbeddedBroker passes these values."""

        topics: Any
        met: Any
        lost: Any
        read_card: Any

    async def authenticate(self, *, session: Session) -> bool:
        session.is_anonymous = True  # amqtt forgets such a session when its connection ends
        client = session.client_id or ""
        if not CLIENT_ID.match(client):
            return False
        if not session.will_flag:
            return True
        try:
            card = self.config.read_card(session.will_topic or "", session.will_message or b"")
        except FrameError:
            return False
        if session.will_retain or session.will_topic != self.config.topics.will(card.node):
            return False
        if node_of_client(client) != card.node:
            return False
        for older in self._sessions_of(card.node, but=client):
            older.will_flag = False  # the device has changed its path, and is not gone
        self.config.met(card)
        return True

    async def topic_filtering(
        self,
        *,
        session: Session | None = None,
        topic: str | None = None,
        action: Action | None = None,
    ) -> bool:
        if action != Action.SUBSCRIBE:
            return bool(action == Action.RECEIVE)
        subscriptions: dict[str, list[tuple[Session, int]]] = self.context.subscriptions
        held = sum(
            session == subscriber
            for subscribers in subscriptions.values()
            for subscriber, _ in subscribers
        )
        return bool(held < SUBSCRIPTIONS_MAX and self.config.topics.is_ours(topic or ""))

    async def on_broker_client_disconnected(self, *, client_id: str, **_: Any) -> None:
        if not self._sessions_of(node_of_client(client_id), but=client_id):
            self.config.lost(client_id)

    def _sessions_of(self, node: NodeId | None, but: str) -> list[Session]:
        """Return a device's other connections."""
        return [
            session
            for session in self.context.sessions
            if session.client_id != but
            and node_of_client(session.client_id or "") == node
            and session.transitions.is_connected()
        ]
