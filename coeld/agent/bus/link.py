"""Keeps one connection to one broker up: it connects, subscribes, delivers and reconnects.

aiomqtt does the protocol. The inbox is bounded, and drops oversized messages before they are
parsed. The pause between attempts grows from 0.2 s to 5 s with jitter, so that a returning broker
is not hit by all devices at once. A failure is logged once, not at every attempt.
"""

import asyncio
import contextlib
import logging
import math
import socket
import ssl
from collections.abc import Callable
from random import Random
from typing import Any, Final, cast

import aiomqtt

from coeld.agent.bus import link_errors
from coeld.agent.bus.patches import (
    check_connection,
    close,
    connect_through_adapter,
    disconnection,
    has_sent_all,
    limit_client,
    publish_now,
    share_wake_ups,
    write_while_open,
)
from coeld.agent.bus.topics import Topics, client_id
from coeld.agent.support.tasks import run_until, wait_at_most
from coeld.ids import NodeId
from coeld.settings.network import Broker
from coeld.trust.accounts import LocalAccounts
from coeld.wire.messages import MESSAGE_BYTES_MAX

KEEP_ALIVE_S: Final = 5
CONNECT_S: Final = 1.5
"""This bounds the TCP connect, and so how long stopping waits for a thread of paho's."""
ANSWER_S: Final = 3.0
"""The broker has so long for its CONNACK or SUBACK."""
CLOSE_S: Final = 0.3
INBOX_MAX: Final = 4096
PACKET_BYTES_MAX: Final = 4 << 20
"""A larger packet ends the connection; one above MESSAGE_BYTES_MAX is only dropped."""
UNSENT_BYTES_MAX: Final = 4 << 20
"""Further messages to a broker that does not read are lost. The keep-alive soon ends its link."""
PAUSE_S: Final = (0.2, 5.0)
STEADY_S: Final = 5.0
"""A connection that lasted this long starts over with the shortest pause."""
UNREACHED_S: Final = 15.0
"""A neighbour is logged as unreachable after this long, which outlasts a start or a key change."""

log = logging.getLogger(__name__)
_paho_log = logging.getLogger("coeld.paho")
_paho_log.setLevel(logging.CRITICAL)


class BrokerLink:
    """Run `run` in a task; the callbacks come from there."""

    def __init__(
        self,
        number: int,
        address: tuple[str, int],
        topics: Topics,
        me: NodeId,
        card: Callable[[], bytes],
        on_message: Callable[["BrokerLink", str, bytes], None],
        on_change: Callable[["BrokerLink"], None],
        rng: Random,
        external: Broker | None = None,
        tls: Callable[[], ssl.SSLContext | None] = lambda: None,
        accounts: LocalAccounts | None = None,
    ) -> None:
        """`card` and `tls` are called at each attempt, because both can change. With `accounts`,
        nothing is sent to a broker of any other account."""
        self.number = number
        self.address = address
        self.external = external
        """It is None if the link leads to another device's embedded broker."""
        self.node: str | None = None
        """The broker belongs to this device, once that is known."""
        self.connected_at = 0.0
        """It last came up at this time, by the event loop's clock."""
        self.received_at = 0.0
        """It came up or last delivered a message at this time, by the event loop's clock."""
        self.up = False
        self.messages = 0
        self.dropped = 0
        """It counts messages that were too large, or did not fit into the inbox."""
        self._topics = topics
        self._me = me
        self._card = card
        self._tls, self._accounts = tls, accounts
        self._on_message = on_message
        self._on_change = on_change
        self._rng = rng
        self._client: aiomqtt.Client | None = None
        self._queued_bytes = 0
        """This much was published since the client's queue was last empty."""
        self._attempt = asyncio.timeout(None)
        self._woken = asyncio.Event()
        self._why_down = ""
        self._failure_logged = False
        self._echo_due_s = math.inf
        """An external broker should have echoed this device's card by this time."""

    @property
    def error(self) -> str:
        """Return why the link does not work and what to do, or "" if no fault is known."""
        if not self.up:
            return self._why_down
        silent = asyncio.get_running_loop().time() > self._echo_due_s
        return link_errors.forbidden(self._topics.base) if silent else ""

    async def run(self, give_up_s: float | None) -> None:
        """Run until cancelled, or until the link has been down for `give_up_s`, unless that is
        None."""
        clock = asyncio.get_running_loop().time
        pause_s = PAUSE_S[0]
        down_since = clock()
        while give_up_s is None or clock() - down_since < give_up_s:
            began = clock()
            self._woken.clear()
            try:
                async with asyncio.timeout(None) as self._attempt:
                    await self._listen()
            except (aiomqtt.MqttError, TimeoutError) as exc:
                explain = (
                    link_errors.explain_external if self.external else link_errors.explain_neighbour
                )
                self._why_down = explain(exc) if isinstance(exc, aiomqtt.MqttError) else ""
                if self._attempt.expired():  # `renew` has ended it, so the broker is not at fault
                    pause_s = PAUSE_S[0]
                if self._why_down:
                    self._log_failure(exc, clock() - down_since)
            _raise_if_cancelled()
            if self.up:
                self.up = False
                down_since = clock()
                self._on_change(self)
            if clock() - began > STEADY_S:
                pause_s = PAUSE_S[0]
            jitter = self._rng.uniform(0.5, 1.5)
            await asyncio.sleep(PAUSE_S[0] * jitter)
            await wait_at_most(self._woken, (pause_s - PAUSE_S[0]) * jitter)
            pause_s = min(pause_s * 2, PAUSE_S[1])

    def _log_failure(self, exc: Exception, down_s: float) -> None:
        """A neighbour that goes away is not logged here: the node reports it, by name."""
        if self.up:
            if self.external:
                log.warning("lost the MQTT broker %s:%s (%s), reconnecting", *self.address, exc)
        elif self._failure_logged or not (self.external or down_s > UNREACHED_S):
            return
        elif self.external:
            log.warning("cannot use the MQTT broker %s:%s. %s", *self.address, self._why_down)
        else:
            log.info("no connection to the device at %s:%s: %s", *self.address, exc)
        self._failure_logged = True

    def wake(self) -> None:
        """Cut the next pause to the shortest, because the broker's device is known to be back."""
        self._woken.set()

    def renew(self) -> None:
        """Reconnect, because the address or the key that it connected with has changed."""
        with contextlib.suppress(RuntimeError):  # there is no attempt just now
            self._attempt.reschedule(0.0)

    def publish(self, topic: str, payload: bytes, retain: bool = False) -> None:
        """Publish with QoS 0, without waiting. The message is lost if the link is down."""
        if self._client is None:
            return
        if has_sent_all(self._client):
            self._queued_bytes = 0
        if self._queued_bytes < UNSENT_BYTES_MAX:
            self._queued_bytes += len(topic) + len(payload)
            publish_now(self._client, topic, payload, retain)

    def publish_card(self) -> None:
        """Send this device's card to all who listen at this broker under its identity."""
        self.publish(self._topics.one(self._me, self._me), self._card())

    async def _listen(self) -> None:
        """Run one connection from beginning to end. Raises MqttError."""
        clock, inbox = asyncio.get_running_loop().time, _Inbox(self, INBOX_MAX)
        client = aiomqtt.Client(
            *self.address,
            username=(self.external.user or None) if self.external else None,
            password=(self.external.password or None) if self.external else None,
            tls_context=self._tls(),
            identifier=client_id(self._me, self.number),
            will=aiomqtt.Will(self._topics.will(self._me), self._card()),
            keepalive=KEEP_ALIVE_S,
            timeout=ANSWER_S,
            queue_type=cast(Any, lambda **_: inbox),
            logger=_paho_log,
            socket_options=[(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)],
        )
        limit_client(client, CONNECT_S, PACKET_BYTES_MAX)
        write_while_open(client)
        share_wake_ups(client)
        if "%" in self.address[0]:
            connect_through_adapter(client, self.address)
        if self._accounts:
            check_connection(client, self._accounts.check_listener)
        try:
            await self._open(client)
            topics = self._topics.subscriptions(self._me)
            await client.subscribe([(topic, 0) for topic in topics])
            _raise_if_cancelled()
            self._client = client
            self.up = True
            self.connected_at = self.received_at = clock()
            if self.external:
                log.info("connected to the MQTT broker %s:%s", *self.address)
            self._on_change(self)
            if self.external:  # an access list may refuse subscriptions, or just drop messages
                self._echo_due_s = clock() + ANSWER_S
                self.publish_card()
            await run_until(disconnection(client), self._read(inbox))
        finally:
            self._client = None
            await close(client, CLOSE_S)

    async def _read(self, inbox: "_Inbox") -> None:
        clock = asyncio.get_running_loop().time
        while True:
            message = await inbox.get()
            self._echo_due_s = math.inf
            self.received_at = clock()
            self.messages += 1
            self._on_message(self, str(message.topic), bytes(message.payload))

    async def _open(self, client: aiomqtt.Client) -> None:
        """Connect. Raises MqttError, also for an invalid host name."""
        try:
            await client.__aenter__()
        except ValueError as exc:  # empty, or with an empty or endless label
            raise aiomqtt.MqttError(f"not a host name: {exc}") from exc


def _raise_if_cancelled() -> None:
    """aiomqtt uses `asyncio.wait_for`, which before Python 3.12 swallows a cancellation that
    arrives together with the result. The task would then run on, and its owner wait for ever."""
    if (task := asyncio.current_task()) and task.cancelling():
        raise asyncio.CancelledError


class _Inbox(asyncio.Queue[aiomqtt.Message]):
    """Drops, and counts, what does not fit."""

    def __init__(self, link: BrokerLink, maxsize: int) -> None:
        super().__init__(maxsize)
        self._link = link

    def put_nowait(self, item: aiomqtt.Message) -> None:
        if self.full() or len(bytes(item.payload)) > MESSAGE_BYTES_MAX:
            self._link.dropped += 1
        else:
            super().put_nowait(item)
