"""Who owns the other end of a connection: real sockets, asked by netlink and in /proc."""

import os
import select
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator

import pytest

from coeld.host import socket_owner
from coeld.host.socket_owner import caller_uid, listener_uid
from lab.network import missing, namespaces
from tests.harness.accounts import connection_of, listener_of, needs_root, socket_of

pytestmark = needs_root
CALLER, SERVER = 1234, 4321


@pytest.fixture(params=["netlink", "proc"])
def source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    """Only one of the two sources works."""
    if request.param == "netlink":
        monkeypatch.setattr(socket_owner, "TABLES", tmp_path)
    else:
        monkeypatch.setattr(socket_owner, "NETLINK_SOCK_DIAG", 255)


def ip(*lines: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


@pytest.fixture(scope="module")
def laptop() -> Iterator[int]:
    """Runs the tests on a machine with 10.9.1.1, and yields the namespace of 10.9.1.2."""
    if reason := missing("ip"):
        pytest.skip(reason)
    own, other = namespaces.make(), namespaces.make()
    with namespaces.inside(own):
        ip(
            f"link add cable up type veth peer name eth0 netns /proc/{os.getpid()}/fd/{other}",
            "address add 10.9.1.1/24 dev cable",
            "address add fd00::1/64 dev lo nodad",
        )
        with namespaces.inside(other):
            ip("address add 10.9.1.2/24 dev eth0", "link set eth0 up")
        yield other
    os.close(own)
    os.close(other)


@pytest.mark.parametrize(
    ("listens", "called"),
    [
        *((host, host) for host in ("127.0.0.1", "127.0.1.1", "::1", "10.9.1.1", "fd00::1")),
        ("127.0.0.1", "::ffff:127.0.0.1"),
    ],
)
def test_each_end_knows_the_other_before_and_after_the_accept(source, laptop, listens, called):
    with (
        listener_of(SERVER, listens) as listener,
        connection_of(CALLER, called, listener.getsockname()[1]) as caller,
    ):
        assert listener_uid(caller) == SERVER
        with listener.accept()[0] as served:
            os.fchown(served.fileno(), SERVER, -1)
            assert (caller_uid(served), listener_uid(caller)) == (CALLER, SERVER)


def test_a_dual_stack_listener_knows_its_ipv4_caller(source) -> None:
    with (
        socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True) as listener,
        connection_of(CALLER, "127.0.0.1", listener.getsockname()[1]),
        listener.accept()[0] as served,
    ):
        assert caller_uid(served) == CALLER


def test_a_caller_that_is_bound_to_an_adapter_is_found() -> None:
    with listener_of(SERVER) as listener, socket_of(CALLER) as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        caller.connect(listener.getsockname())
        with listener.accept()[0] as served:
            assert caller_uid(served) == CALLER


@pytest.mark.parametrize("resets", [False, True])
def test_a_caller_that_has_closed_is_nobody_and_not_root(source, resets: bool) -> None:
    with listener_of(SERVER) as listener:
        with connection_of(CALLER, *listener.getsockname()) as caller:
            served = listener.accept()[0]
            caller.shutdown(socket.SHUT_WR)
            assert (served.recv(1), caller_uid(served)) == (b"", CALLER)
            caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        with served:
            assert caller_uid(served) is None
        assert caller_uid(served) is None


def test_another_machine_is_not_taken_for_a_listener_on_its_source_port(source, laptop) -> None:
    with listener_of(SERVER, "10.9.1.1") as listener, listener_of(0, "0.0.0.0") as sshd:
        with namespaces.inside(laptop):
            caller = socket_of(0)
        caller.bind(("10.9.1.2", sshd.getsockname()[1]))
        caller.connect(listener.getsockname())
        with caller, listener.accept()[0] as served:
            assert caller_uid(served) is None


def test_a_listener_on_another_machine_is_not_taken_for_one_on_this(source, laptop) -> None:
    with listener_of(0, "0.0.0.0") as own:
        with namespaces.inside(laptop):
            theirs = listener_of(0, "10.9.1.2", own.getsockname()[1])
        with theirs, connection_of(CALLER, *theirs.getsockname()) as caller:
            assert listener_uid(caller) is None


def test_a_connection_does_not_count_for_the_next_listener_on_its_port(source) -> None:
    with listener_of(CALLER) as first:
        address = first.getsockname()
        caller, served = connection_of(0, *address), first.accept()[0]
    os.fchown(served.fileno(), CALLER, -1)
    with caller, served, listener_of(SERVER, *address):
        assert listener_uid(caller) is None
        served.close()
        select.select([caller], [], [])
        assert listener_uid(caller) is None


@pytest.mark.skipif(bool(missing("unshare")), reason="needs unshare")
def test_a_user_outside_the_user_namespace_is_unknown() -> None:
    program = (
        "import socket; from coeld.host.socket_owner import caller_uid\n"
        "print(caller_uid(socket.socket(fileno=0)))"
    )
    command = ["unshare", "--map-root-user", sys.executable, "-c", program]
    for uid, seen in (0, "0"), (CALLER, "None"):
        with (
            listener_of(0) as listener,
            connection_of(uid, *listener.getsockname()),
            listener.accept()[0] as served,
        ):
            assert subprocess.check_output(command, stdin=served, text=True).strip() == seen
