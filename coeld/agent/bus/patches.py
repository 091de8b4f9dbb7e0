"""Patches the MQTT libraries. All uses of their private parts are here.

Each has a test in tests/broker that fails without it, and that a new version of the library
has to pass.
"""

import asyncio
import contextlib
import select
import socket
from collections.abc import Callable, Iterator
from typing import Any, Final

import aiomqtt
from amqtt.broker import Broker
from amqtt.mqtt.publish import PublishPacket
from amqtt.session import Session

from coeld.agent.support.tasks import aligned_delay_s
from coeld.host.tcp import Address, begin_connect, check_connected

MISC_S: Final = 1.0
"""paho asks for its periodic work to be done this often."""


class Subscriptions(dict[str, list[tuple[Session, int]]]):
    """Iterates over a snapshot, because amqtt awaits between steps while clients come and go.

    Otherwise a message that is being delivered while a client subscribes or leaves is lost to the
    rest of its receivers, and a client that connects at that moment is cut off.
    """

    def __iter__(self) -> Iterator[str]:
        return iter(list(super().__iter__()))

    def items(self) -> Any:
        return [(name, list(subscribers)) for name, subscribers in super().items()]


def deliver_now(broker: Broker, topic: str, payload: bytes) -> None:
    """Write a message to all subscribers at once, with QoS 0.

    amqtt's own way uses a queue, and a task for every message and receiver, which would be much of
    an idle device's work.
    """
    packet = PublishPacket.build(topic, payload, None, False, 0, False).to_bytes()
    for wanted, subscribers in broker._subscriptions.items():
        for session, _ in subscribers if broker._matches(topic, wanted) else ():
            if (handler := broker._get_handler(session)) and handler.writer:
                handler.writer.write(packet)


def write_while_open(client: aiomqtt.Client) -> None:
    """aiomqtt has the loop watch a socket's number one turn later, when the socket may be closed
    and the number somebody else's. And uvloop refuses to watch a socket that was reset with data
    still unread, as after a suspend: that is a lost connection."""
    paho, loop = client._client, client._loop

    def lost(exc: Exception) -> None:
        if not client._disconnected.done():
            client._disconnected.set_exception(exc)

    def write() -> None:
        try:
            paho.loop_write()
        except OSError as exc:
            lost(exc)

    def watch(sock: Any) -> None:
        try:
            if sock.fileno() >= 0:
                loop.add_writer(sock.fileno(), write)
        except RuntimeError:
            lost(aiomqtt.MqttError("connection reset"))

    def wanted(_paho: object, _data: object, sock: Any) -> None:
        loop.call_soon_threadsafe(watch, sock)

    paho.on_socket_register_write = wanted


def share_wake_ups(client: aiomqtt.Client) -> None:
    """Do paho's periodic work, such as pings, when the agent wakes up anyway. aiomqtt would wake it
    once a second for each connection."""

    async def work() -> None:
        while not client._client.loop_misc():  # noqa: ASYNC110 - until paho returns an error
            await asyncio.sleep(aligned_delay_s(MISC_S))

    client._misc_loop = work  # type: ignore[method-assign]


def publish_now(client: aiomqtt.Client, topic: str, payload: bytes, retain: bool) -> None:
    """Queue a message with QoS 0. aiomqtt's own method waits until the socket has taken it."""
    client._client.publish(topic, payload, retain=retain)


async def disconnection(client: aiomqtt.Client) -> None:
    """Raise MqttError when the connection ends. aiomqtt reports that only through
    `client.messages`, which starts a task for every message."""
    await asyncio.wait((client._disconnected,))
    raise aiomqtt.MqttError("the connection has ended") from client._disconnected.exception()


def has_sent_all(client: aiomqtt.Client) -> bool:
    """Return whether paho's queue, which is unbounded, is empty."""
    return not client._client.want_write()


def limit_client(client: aiomqtt.Client, connect_s: float, packet_bytes_max: int) -> None:
    """Connect within `connect_s`, and end the connection when the broker announces a packet that
    nobody of ours would send.

    paho would collect up to 256 MB; it has no limit of its own for MQTT 3.1.1.
    """
    paho = client._client
    paho.connect_timeout = connect_s
    # aiomqtt drops this unseen if a connection ends in the moment of its CONNACK.
    client._disconnected.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    receive = paho._sock_recv

    def bounded(bufsize: int) -> bytes:
        if client._connected.cancelled():  # aiomqtt would raise CancelledError in its callback
            raise aiomqtt.MqttError("the attempt to connect was cancelled")
        if bufsize > packet_bytes_max:  # paho asks for a packet's whole body at once
            raise aiomqtt.MqttError(f"the broker sends a packet of {bufsize} bytes")
        return receive(bufsize)

    paho._sock_recv = bounded  # type: ignore[method-assign]


def connect_through_adapter(client: aiomqtt.Client, address: Address) -> None:
    """Connect to "ip%adapter", which paho would take for a host name."""
    paho = client._client

    def connect() -> socket.socket:
        with contextlib.ExitStack() as on_error:
            sock = on_error.enter_context(begin_connect(address))
            poller = select.poll()
            poller.register(sock, select.POLLOUT)
            if not poller.poll(1000 * paho.connect_timeout):
                raise TimeoutError("timed out")
            check_connected(sock)
            sock.settimeout(paho.connect_timeout)
            on_error.pop_all()
            return sock

    paho._create_socket_connection = connect  # type: ignore[method-assign]


def check_connection(client: aiomqtt.Client, check: Callable[[socket.socket], None]) -> None:
    """Call `check` in the thread that connects, before anything is sent. It raises OSError to end
    the attempt."""
    paho = client._client
    unchecked = paho._create_socket_connection

    def connect() -> socket.socket:
        with contextlib.ExitStack() as on_error:
            sock: socket.socket = on_error.enter_context(unchecked())
            check(sock)
            on_error.pop_all()
            return sock

    paho._create_socket_connection = connect  # type: ignore[method-assign]


async def close(client: aiomqtt.Client, within_s: float) -> None:
    """Disconnect cleanly if that is quick, and free the socket in any case: aiomqtt leaves it open
    when no CONNACK came."""
    try:
        with contextlib.suppress(aiomqtt.MqttError, TimeoutError):
            async with asyncio.timeout(within_s):
                if client._connected.done() and not client._connected.cancelled():
                    await client.__aexit__(None, None, None)
    finally:  # also if the task is cancelled meanwhile
        for future in (client._connected, client._disconnected):
            if future.done() and not future.cancelled():
                future.exception()  # seen, so that nothing complains that it never was
        client._client._sock_close()
