"""Which cipher two devices agree on for weights and gossip."""

import contextlib
import ctypes
import ssl

import pytest

from coeld.diagnosis import host_checks
from coeld.trust import ciphers
from lab.engines.trusted import member, swarm


@pytest.mark.parametrize("server_aes", [True, False])
@pytest.mark.parametrize("client_aes", [True, False])
def test_chacha20_is_used_if_either_end_lacks_aes(
    tmp_path, monkeypatch, server_aes: bool, client_aes: bool
) -> None:
    key, up, down = swarm(), ssl.MemoryBIO(), ssl.MemoryBIO()
    monkeypatch.setattr(ciphers, "has_aes", lambda: server_aes)
    server = member(tmp_path, key)[1].server.wrap_bio(up, down, server_side=True)
    monkeypatch.setattr(ciphers, "has_aes", lambda: client_aes)
    client = member(tmp_path, key)[1].http.wrap_bio(down, up)
    for end in (client, server) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ("AES" if server_aes and client_aes else "CHACHA20") in server.cipher()[0]


UNRELATED = ctypes.create_string_buffer(4096)


@pytest.mark.parametrize(
    ("name", "other"),
    [
        ("_openssl", lambda: ctypes.CDLL("libm.so.6")),
        ("_native", lambda _context: ctypes.c_void_p(0)),
        ("_native", lambda _context: ctypes.c_void_p(8)),
        ("_native", lambda _context: ctypes.c_void_p(ctypes.addressof(UNRELATED))),
    ],
)
def test_another_build_of_python_keeps_aes_and_doctor_says_so(monkeypatch, name, other) -> None:
    monkeypatch.setattr(ciphers, "has_aes", lambda: False)
    monkeypatch.setattr(ciphers, "can_order_ciphers", ciphers.can_order_ciphers.__wrapped__)
    assert not [*host_checks.cipher()]
    monkeypatch.setattr(ciphers, name, other)
    ciphers.prefer_fast_cipher(context := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    assert "AES" in context.get_ciphers()[0]["name"]
    assert "cannot select ChaCha20" in next(host_checks.cipher()).found
