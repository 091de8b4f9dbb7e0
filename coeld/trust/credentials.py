"""Issues the certificates by which the devices of a swarm authenticate each other.

The swarm's key determines an authority (Ed25519), and each device issues itself a certificate from
it, for the key pair that its id is made of. All TCP between devices is TLS 1.3 in which both ends
show one that this authority has signed: no other is trusted, nothing older is spoken, and a new key
is a new authority. Certificates are good for ever, since small computers start in 1970.

Python's `ssl` and the engine (coeld.engine.parallel.transport.tls) load them from a file, which is
kept in memory so that a device with a read-only disk can start and change its key. What a
connection is for is agreed on within the handshake (ALPN).
"""

import contextlib
import datetime
import os
import ssl
import weakref
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from coeld.host.memfd import memfd_create
from coeld.host.state_dir import Identity, node_of
from coeld.ids import NodeId
from coeld.trust.ciphers import prefer_fast_cipher
from coeld.trust.sealing import Sealer
from coeld.trust.swarm_key import SwarmKey

FILE: Final = "swarm.pem"
"""Earlier releases kept the credentials in this file of the state directory."""
MQTT, HTTP, PATH = "coeld-mqtt", "coeld-http", "coeld-path"
"""These ALPN names say what a connection is for."""
_ALWAYS: Final = (
    datetime.datetime(1950, 1, 1, tzinfo=datetime.UTC),
    datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC),
)


class Credentials:
    """Holds a device's TLS contexts: one as a server, and one as a client for each purpose."""

    def __init__(self, identity: Identity, key: SwarmKey) -> None:
        """Raises OSError when they cannot be written."""
        file = memfd_create(FILE)
        weakref.finalize(self, os.close, file)
        self.path, self._identity = Path("/proc/self/fd").resolve() / str(file), identity
        self._table_contexts: dict[tuple[str, int], ssl.SSLContext] = {}
        self.use(key)

    def use(self, key: SwarmKey) -> None:
        """Derive the certificates and contexts from `key`. Raises OSError."""
        authority, pem = _issue(self._identity, key.derive("authority"))
        self.path.write_bytes(pem)
        self.key, self.sealer = key, Sealer(key)
        self.server = _context(ssl.PROTOCOL_TLS_SERVER, authority, pem, MQTT, HTTP, PATH)
        self.mqtt = _context(ssl.PROTOCOL_TLS_CLIENT, authority, pem, MQTT)
        self.http = _context(ssl.PROTOCOL_TLS_CLIENT, authority, pem, HTTP)
        self.path_probe = _context(ssl.PROTOCOL_TLS_CLIENT, authority, pem, PATH)

    def for_table_exchange(self, first_key: str, protocol: int) -> ssl.SSLContext:
        """Return a context that accepts every device that was ever a member. Raises OSError."""
        if (wanted := (first_key, protocol)) not in self._table_contexts:
            seed = SwarmKey(self.key.name, first_key).derive("key exchange authority")
            self._table_contexts[wanted] = _context(protocol, *_issue(self._identity, seed))
        return self._table_contexts[wanted]


def _issue(identity: Identity, seed: bytes) -> tuple[str, bytes]:
    """Return, in PEM, the authority's certificate, and the device's chain with its private key."""
    authority = Ed25519PrivateKey.from_private_bytes(seed)
    own = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(identity.secret))
    certificates = (
        _certificate(identity.node, own.public_key(), authority),
        _certificate("coeld", authority.public_key(), authority),
    )
    parts = [certificate.public_bytes(Encoding.PEM) for certificate in certificates]
    parts.append(own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return parts[1].decode(), b"".join(parts)


def _context(protocol: int, authority: str, pem: bytes, *purposes: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # a device is known by its certificate, whatever its address
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=authority)
    with os.fdopen(memfd_create(FILE), "wb", buffering=0) as file:  # `ssl` needs a path
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    prefer_fast_cipher(context)
    if purposes:
        context.set_alpn_protocols(list(purposes))
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # nobody resumes: each connection proves itself
    return context


def remove_old_file(state_dir: Path) -> None:
    with contextlib.suppress(OSError):
        (state_dir / FILE).unlink()


def device_of(certificate: bytes) -> NodeId:
    """Return the id of the device that owns a certificate in DER."""
    public = x509.load_der_x509_certificate(certificate).public_key()
    assert isinstance(public, Ed25519PublicKey)
    return node_of(public.public_bytes_raw())


def _certificate(
    name: str, public: Ed25519PublicKey, authority: Ed25519PrivateKey
) -> x509.Certificate:
    """Return a certificate for `public`, which is self-signed if that is the authority's key."""
    issuer = authority.public_key()
    itself = public == issuer
    return (
        x509.CertificateBuilder()
        .subject_name(_named(name))
        .issuer_name(_named("coeld"))
        .public_key(public)
        .serial_number(1 if itself else x509.random_serial_number())
        .not_valid_before(_ALWAYS[0])
        .not_valid_after(_ALWAYS[1])
        .add_extension(x509.BasicConstraints(ca=itself, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer), critical=False)
        .sign(authority, None)
    )


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
