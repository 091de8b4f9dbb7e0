"""The key of a swarm: 32 random bytes that all its devices have, and nobody else.

Everything that protects the swarm is derived from it (HKDF): the authority that signs certificates
(`credentials.py`) and what control messages are sealed with (`sealing.py`). So to have it is to be
a member, and a new key shuts out who does not get it. It lies in the state directory, readable by
this user alone, with what else a device has to know to find the others.
"""

import secrets
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from coeld.common.errors import StartError
from coeld.common.host.small_files import replace_file
from coeld.common.host.versioned import read_versioned
from coeld.common.settings.kinds import Name

FILE: Final = "swarm.json"
VERSION: Final = 1
NEIGHBOURS_MAX: Final = 16
Text = Annotated[str, Meta(max_length=2048)]


class SwarmKey(Struct, frozen=True):
    """As `swarm.json` holds it, and as a new device gets it."""

    name: Name
    key: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    neighbours: Annotated[tuple[Text, ...], Meta(max_length=NEIGHBOURS_MAX)] = ()
    """Devices to start from where mDNS does not reach, as "host:port"."""
    brokers: Annotated[tuple[Text, ...], Meta(max_length=NEIGHBOURS_MAX)] = ()
    """See coeld.common.settings.network, as of `brokers_only`: for a device that is told nothing
    else."""
    brokers_only: bool = True
    version: int = VERSION

    def derive(self, purpose: str, salt: bytes = b"") -> bytes:
        """32 bytes for that purpose alone."""
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        return HKDF(SHA256(), 32, salt, f"coeld {purpose}".encode()).derive(bytes.fromhex(self.key))

    @property
    def label(self) -> str:
        """What the swarm is called on the network: two homes may both be "home"."""
        return f"{self.name}-{sha256(self.derive('label')).hexdigest()[:8]}"


def new_key() -> str:
    return secrets.token_hex(32)


def read(state_dir: Path) -> SwarmKey | None:
    """None: this device is in no encrypted swarm. Raises StartError: to go on without would be to
    speak openly."""
    path = state_dir / FILE
    try:
        return read_versioned(path, SwarmKey, VERSION)
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as exc:
        raise StartError(
            f"the swarm's key in {path} cannot be read: {exc}. Restore the file; or delete it and "
            "join again (`coeld invite` on another device, `coeld join` here)."
        ) from exc


def write(state_dir: Path, key: SwarmKey) -> None:
    """Raises OSError."""
    replace_file(state_dir / FILE, msgspec.json.encode(key).decode() + "\n")


def forget(state_dir: Path) -> None:
    """Raises OSError."""
    for path in (state_dir / FILE, state_dir / "swarm.pem"):
        path.unlink(missing_ok=True)
