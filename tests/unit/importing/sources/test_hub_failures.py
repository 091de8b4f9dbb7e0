"""The remedy for a failed request to the hub fits its cause."""

import socket
import ssl
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
import requests
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from huggingface_hub import constants

from coeld.importing.sources.hub_failures import PUBLIC_HUB, is_transient, remedy_for
from coeld.ui.cli import main
from lab.daemons.hub_server import Handler, Hub, running_hub
from tests.harness.downloads import VirtualTime


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("COELD_STORE", str(tmp_path / "store"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    VirtualTime(monkeypatch)


@pytest.fixture
def closed() -> Iterator[str]:
    """Yields the address of a port of this test, on which nothing listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


def failure(capsys) -> str:
    assert main(["model", "add", "hf:org/Tiny-GGUF"]) == 1
    return capsys.readouterr().err


def with_tls(server: Hub, path: Path, from_days: int) -> str:
    """Gives a server a certificate for ten days, writes that to `path`, and returns its address."""
    key, start = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC) + timedelta(from_days)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "hub")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, start + timedelta(10))
    host = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    certificate = builder.add_extension(host, False).sign(key, hashes.SHA256())
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(certificate.public_bytes(Encoding.PEM) + secret)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)

    def accept() -> tuple[ssl.SSLSocket, object]:
        connection, address = server.server.socket.accept()
        return context.wrap_socket(connection, server_side=True), address

    server.server.get_request = accept
    return server.url.replace("http:", "https:")


@pytest.mark.parametrize(("days", "reason"), [(5, "not yet valid"), (-20, "has expired")])
def test_a_certificate_of_another_time_shows_the_date(
    hub: Hub, tmp_path: Path, monkeypatch, capsys, days: int, reason: str
) -> None:
    monkeypatch.setattr(constants, "ENDPOINT", with_tls(hub, tmp_path / "hub.pem", days))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "hub.pem"))
    before, said, after = time.strftime("%F"), failure(capsys), time.strftime("%F")
    assert f"date is {before}" in said or f"date is {after}" in said
    assert (reason in said, "timedatectl" in said, "online" in said) == (True, True, False)


def test_an_unknown_certificate_of_a_download_has_a_remedy_that_works(
    hub: Hub, tmp_path: Path, monkeypatch, capsys
) -> None:
    with running_hub() as contents:
        contents.repositories = hub.repositories
        hub.elsewhere = with_tls(contents, tmp_path / "contents.pem", -1)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        said = failure(capsys)
        assert ("set SSL_CERT_FILE" in said, "waiting" in said) == (True, False)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "contents.pem"))
        assert main(["model", "add", "hf:org/Tiny-GGUF"]) == 0


def test_a_wrong_certificate_of_a_host_that_has_answered_may_pass(hub: Hub, tmp_path: Path) -> None:
    url = with_tls(hub, tmp_path / "router.pem", -1)
    with pytest.raises(requests.exceptions.SSLError) as caught:
        requests.get(url, timeout=60)
    assert is_transient(caught.value, {url.removeprefix("https://")})


def test_a_setting_that_is_in_the_way_is_named(closed: str, monkeypatch, capsys) -> None:
    monkeypatch.setattr(constants, "ENDPOINT", closed)
    assert "check the server that HF_ENDPOINT names" in failure(capsys)
    monkeypatch.setenv("HTTP_PROXY", closed.replace("//", "//anna:secret@"))
    said = failure(capsys)
    assert ("check the proxy" in said, "secret" in said) == (True, False)
    monkeypatch.setattr(constants, "ENDPOINT", closed.removeprefix("http://"))
    assert "set HF_ENDPOINT to an address" in failure(capsys)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "unset that variable" in failure(capsys)


@pytest.mark.parametrize(
    ("status", "remedy"),
    [(200, "sign in"), (403, "firewall"), (404, "spelling"), (407, "check the proxy")],
)
def test_an_answer_from_something_else_is_explained(
    hub: Hub, monkeypatch, capsys, status: int, remedy: str
) -> None:
    monkeypatch.setattr(Handler, "do_GET", lambda handler: handler.reply(status, b"<html>"))
    assert remedy in failure(capsys)


def test_a_device_without_a_network_is_told_to_get_online() -> None:
    failed = requests.ConnectionError()
    assert remedy_for(failed, PUBLIC_HUB) == "try again when this device is online"
    failed.__cause__ = socket.gaierror()
    assert "DNS" in remedy_for(failed, PUBLIC_HUB)
