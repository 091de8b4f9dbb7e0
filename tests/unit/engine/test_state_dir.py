"""What a real engine leaves in its state directory, and what it forgets at a removal."""

import secrets
import shutil
import socket
from contextlib import closing
from pathlib import Path

import pytest

from coeld.host.saved_prompts import FOLDER
from coeld.store.store import Store
from coeld.trust import RENEW
from lab.engines.trusted import member, swarm
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from lab.waiting import until
from tests.harness.chat_models import REWRITING, passage
from tests.harness.engine import Engine, calibration


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    """Has a model whose template prints the date."""
    root = tmp_path_factory.mktemp("dated")
    source = write_folder(root / "model", "olmoe", max_position_embeddings=1024)
    (source / "chat_template.jinja").write_text(REWRITING.replace("SWITCH", "true"))
    import_file(made := Store(root / "store"), source, "dated")
    return made


def start(store: Store, folder: Path, **options: object) -> Engine:
    """Start an engine with its state in `folder`."""
    own_calibration = shutil.copy(calibration(), folder)
    engine = Engine(store.root, context=1024, calibration=own_calibration, **options)
    engine.say("open", model="dated", hash="")
    engine.hear("opened")
    engine.load(store.manifest("dated").demand().lots())
    engine.hear("loaded")
    return engine


def cached_tokens(engine: Engine) -> int:
    messages = [{"role": "user", "content": passage("u", 280)}]
    done = engine.answer("r", prompt=None, messages=messages, max_tokens=1, cache_prompt=True)[1]
    return done["cached_tokens"]


def test_nothing_of_a_conversation_is_saved_without_the_disk_cache(store, tmp_path) -> None:
    with closing(start(store, tmp_path)) as engine:
        cached_tokens(engine)
    assert not (tmp_path / FOLDER).exists()


def test_a_removal_clears_the_cache_in_memory_and_on_disk(store, tmp_path) -> None:
    identity, credentials = member(tmp_path, swarm())
    name = f"coeld-test-{secrets.token_hex(8)}"
    options = {"node": identity.node, "host": f"@{name}", "credentials": credentials.path}
    other_model = tmp_path / FOLDER / "closed-0" / "page"
    with closing(start(store, tmp_path, prefix_cache_disk_mb=100, **options)) as engine:
        assert cached_tokens(engine) == 0 < cached_tokens(engine)
        other_model.parent.mkdir(parents=True)
        other_model.touch()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as agent:
            agent.sendto(RENEW, f"\0{name}")
        until(lambda: not other_model.exists())
        assert cached_tokens(engine) == 0
