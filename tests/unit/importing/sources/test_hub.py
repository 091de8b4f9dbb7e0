"""`coeld model add` against a local server that speaks the hub's protocol."""

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import constants

from coeld.errors import (
    BadChecksum,
    BadModelFile,
    DiskFull,
    FetchFailed,
    ModelError,
    UnsupportedModel,
)
from coeld.importing.sources import chunked_file, download, hub_client
from coeld.importing.sources.hub import fetch_config
from coeld.importing.sources.pacing import OUTAGE_S
from coeld.settings.device import DeviceSettings
from coeld.store import store as store_module
from coeld.store.folders import tree_bytes
from coeld.store.manifest import Manifest
from coeld.store.staging import unfinished
from coeld.store.store import Store
from coeld.store.vision import IMAGE_TOKEN
from coeld.ui.cli import parser_for
from coeld.ui.models import install
from lab.daemons import driver
from lab.daemons.agents import running
from lab.daemons.hub_server import COMMIT, TOKEN, Hub
from lab.models.memory_checkpoint import gguf_spelling
from lab.models.rewriting import rewrite, tensors_in
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_files import write_gguf
from lab.models.tiny_gguf import write_tiny_llama
from tests.fakes.agents import Device
from tests.harness.downloads import VirtualTime

OWN = "layers.safetensors"
FILE, SOURCE = "Llama-Q8_0.gguf", "hf:tiny/Llama-GGUF:Q8_0"
CHUNK_BYTES, HEADERS_BYTES = 10_000, 32 << 10


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """A repository with what an import needs in it, one file with a name of its owner's choice, and
    much that an import does not need."""
    folder = write_folder(tmp_path_factory.mktemp("repository") / "m", "mixtral")
    (folder / "model-00002-of-00003.safetensors").rename(folder / OWN)
    index = folder / "model.safetensors.index.json"
    index.write_text(index.read_text().replace("model-00002-of-00003.safetensors", OWN))
    (folder / "pytorch_model.bin").write_bytes(b"pickle")
    (folder / "consolidated.safetensors").write_bytes(b"the same again")
    (folder / "README.md").write_text("---\nlicense: apache-2.0\n---\nA model.\n")
    return folder


@pytest.fixture(scope="module")
def gguf(tmp_path_factory) -> Path:
    """One of several quantizations in a repository."""
    folder = tmp_path_factory.mktemp("gguf")
    (folder / "F32").mkdir()
    write_gguf(folder / "F32" / "Llama-F32.gguf", gguf_spelling("mixtral"), split_tensors=8)
    write_tiny_llama(folder / "Llama-family.gguf", architecture="mamba")
    write_tiny_llama(folder / "Llama-tokenizer.gguf", pre="unheard-of")
    return write_tiny_llama(folder / FILE, layers=8)


@pytest.fixture(scope="module")
def expected(tmp_path_factory, gguf: Path) -> list:
    """The blobs of an import of the local file."""
    return add(Store(tmp_path_factory.mktemp("local")), str(gguf)).blobs()


@pytest.fixture(autouse=True)
def hub(hub: Hub, folder: Path, gguf: Path, monkeypatch) -> Hub:
    hub.repositories = {"tiny/mixtral": folder, "tiny/Llama-GGUF": gguf.parent}
    monkeypatch.setenv("HF_ENDPOINT", hub.url)  # for child processes
    monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    VirtualTime(monkeypatch)
    monkeypatch.setattr(hub_client, "RANGE_BYTES_MAX", 5 << 16)
    monkeypatch.setattr(chunked_file, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(download, "READ_AHEAD_BYTES", 4096)
    return hub


def add(store: Store, *more: str) -> Manifest | None:
    words = ["model", "add", *more, "--store", str(store.root)]
    args = parser_for(words).parse_args(words)
    return None if args.run(args) else store.manifest(*store.names())


def assert_clean(store: Store) -> None:
    assert (list(store.partial.iterdir()), store.unused_blobs()) == ([], set())


def before_each_blob(monkeypatch, act) -> None:
    put = Store.put
    monkeypatch.setattr(Store, "put", lambda *args, **more: act() or put(*args, **more))


def test_a_model_is_fetched_imported_and_called_by_its_commit(hub, store, folder, tmp_path) -> None:
    manifest = add(store, "hf:tiny/mixtral@v1")
    assert (manifest.name, manifest.source) == ("mixtral", f"hf:tiny/mixtral@{COMMIT}")
    assert manifest.licence == "apache-2.0"
    assert manifest.blobs() == add(Store(tmp_path / "local"), str(folder)).blobs()
    unwanted = ("pytorch_model.bin", "consolidated.safetensors")
    wanted = {p.name: p.stat().st_size for p in folder.iterdir() if p.name not in unwanted}
    assert {name for name, *_ in hub.sent} == wanted.keys()
    assert sum(count for *_, count in hub.sent) == sum(wanted.values())  # nothing twice
    assert_clean(store)
    assert not (tmp_path / "cache").exists()


def test_the_tokenizer_is_fetched_from_its_own_folder(hub, store, folder, tmp_path) -> None:
    moved = hub.repositories["tiny/moved"] = shutil.copytree(folder, tmp_path / "moved")
    (moved / "tokenizer-compat").mkdir()
    for name in "tokenizer.json", "tokenizer_config.json":
        (moved / name).rename(moved / "tokenizer-compat" / name)
    local = add(Store(tmp_path / "local"), str(folder))
    assert add(store, "hf:tiny/moved").blobs() == local.blobs()


@pytest.mark.parametrize("fault", [None, "drop", "whole"])
def test_a_gguf_file_gives_what_its_local_copy_gives(hub, store, gguf, expected, fault) -> None:
    hub.faults[FILE] = fault
    manifest = add(store, SOURCE)
    assert (manifest.name, manifest.blobs()) == ("llama-q8_0", expected)
    assert manifest.source == f"hf:tiny/Llama-GGUF@{COMMIT}:{FILE}"
    assert fault == "whole" or hub.weight_bytes() == gguf.stat().st_size
    assert_clean(store)


def test_a_split_file_in_a_subfolder_is_one_model(hub, store, gguf, tmp_path) -> None:
    local = add(Store(tmp_path / "local"), str(min(gguf.parent.glob("F32/*"))))
    assert add(store, f"{hub.url}/tiny/Llama-GGUF/tree/main/F32").blobs() == local.blobs()


def test_a_cut_download_resumes_at_its_last_byte(hub, store, gguf, expected) -> None:
    hub.faults[FILE] = "cut"
    with pytest.raises(FetchFailed, match=r"was cut off .* again to resume\.$"):
        add(store, SOURCE)
    assert unfinished(store) == {"llama-q8_0": hub.weight_bytes()}
    with pytest.raises(FetchFailed, match="has no model"):  # a typing mistake loses nothing
        add(store, "hf:tinny/Llama-GGUF:Q8_0")
    hub.faults.clear()
    assert add(store, SOURCE).blobs() == expected
    assert hub.weight_bytes() == gguf.stat().st_size


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL])
def test_a_download_resumes_after_a_signal(hub, store, expected, stop) -> None:
    hub.faults[FILE] = "stall"
    command = [sys.executable, "-m", "coeld", "model", "add", SOURCE, "--store", str(store.root)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as child:
        assert any(line.startswith("downloading 50 %") for line in child.stderr)
        child.send_signal(stop)
        assert "Traceback" not in child.stderr.read()
    assert child.returncode == -stop
    kept = unfinished(store)["llama-q8_0"]
    hub.faults, hub.sent = {}, []
    subprocess.run(command, check=True, capture_output=True)
    assert [start for _, start, _ in hub.sent] == [kept]
    assert store.manifest("llama-q8_0").blobs() == expected
    assert_clean(store)


def test_a_stalled_download_times_out(hub, store, monkeypatch) -> None:
    hub.faults[FILE] = "stall"
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.5)
    clock = VirtualTime(monkeypatch)
    clock.after_pause = lambda: setattr(clock, "now_s", clock.now_s + OUTAGE_S)
    with pytest.raises(FetchFailed, match="timed out"):
        add(store, SOURCE)


@pytest.mark.parametrize(
    ("fault", "kind", "says"),
    [
        ("corrupt", BadChecksum, "sha256 and was deleted"),
        ("page", BadModelFile, f"^tiny/Llama-GGUF/{FILE} is not a usable"),
        ("limited", FetchFailed, "rate limit .* in 240 s"),
        ("down", FetchFailed, "HTTP 503.* later"),
    ],
)
def test_nothing_of_a_bad_download_is_reused(hub, store, expected, fault, kind, says) -> None:
    hub.faults[FILE] = fault
    with pytest.raises(kind, match=says):
        add(store, SOURCE)
    assert_clean(store)
    hub.faults.clear()
    assert add(store, SOURCE).blobs() == expected


def interrupt_import(store: Store, *words: str, after: int = 30) -> None:
    blobs = iter(range(after))

    def count() -> None:
        if next(blobs, None) is None:
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        before_each_blob(patch, count)
        with pytest.raises(KeyboardInterrupt):
            add(store, *words)


def test_an_interrupted_import_downloads_nothing_twice(hub, store, gguf, expected) -> None:
    interrupt_import(store, SOURCE)
    assert add(store, SOURCE).blobs() == expected
    assert hub.weight_bytes() == gguf.stat().st_size
    assert_clean(store)


def test_freed_and_damaged_chunks_are_fetched_again(hub, store, gguf, expected) -> None:
    interrupt_import(store, SOURCE, "--bits", "32")
    last = max(store.partial.rglob("*.chunk"), key=lambda path: int(path.stem))
    last.write_bytes(bytes(last.stat().st_size))
    hub.sent.clear()
    assert add(store, SOURCE).blobs() == expected
    assert 0 < hub.weight_bytes() < gguf.stat().st_size / 2
    assert_clean(store)


@pytest.mark.parametrize("source", ["hf:tiny/mixtral", SOURCE])
def test_an_import_resumes_after_all_its_files_were_zeroed(store, tmp_path, source) -> None:
    interrupt_import(store, source, after=8)
    for path in filter(Path.is_file, store.partial.rglob("*")):
        path.write_bytes(bytes(path.stat().st_size))
    assert add(store, source).hash == add(Store(tmp_path / "whole"), source).hash
    assert_clean(store)


def test_a_fine_tune_on_the_hub_is_treated_as_a_local_one(hub, store, tmp_path, capsys) -> None:
    tuned = hub.repositories["tiny/tuned"] = write_folder(tmp_path / "tuned", "llama")
    tensors = tensors_in(tuned)
    rewrite(tuned, tensors | {"lm_head.weight": tensors["model.embed_tokens.weight"] * 2})
    (tuned / "adapter_config.json").write_text("{}")
    with pytest.raises(UnsupportedModel, match="LoRA"):
        add(store, "tiny/tuned")
    (tuned / "adapter_config.json").rename(tuned / "steering.json")
    assert not add(store, "tiny/tuned").tied
    assert "steering.json" in capsys.readouterr().err


def test_an_entry_takes_its_file_and_not_the_draft_head_of_that_type(hub, store, gguf, tmp_path):
    folder = hub.repositories["unsloth/Qwen4-35B-A3B-GGUF"] = tmp_path / "repository"
    (folder / "MTP").mkdir(parents=True)
    (folder / "MTP/mtp-m-UD-IQ4_XS.gguf").write_bytes(b"a draft head")
    shutil.copy(gguf, folder / "m-UD-IQ4_XS.gguf")
    assert add(store, "qwen4-35b-a3b").source.endswith("m-UD-IQ4_XS.gguf")


def test_the_download_shrinks_as_the_model_grows(store, gguf, monkeypatch) -> None:
    used = []
    before_each_blob(monkeypatch, lambda: used.append(tree_bytes(store.root)))
    add(store, SOURCE)
    assert max(used) < tree_bytes(store.root) + gguf.stat().st_size / 4


def test_a_pass_over_all_shards_stays_within_the_disk_bound(store, folder, monkeypatch) -> None:
    used, fetch = [], chunked_file.map_overlapped

    def measured(*args) -> list[int]:
        crcs = fetch(*args)
        used.append(tree_bytes(store.root))
        return crcs

    monkeypatch.setattr(chunked_file, "map_overlapped", measured)
    monkeypatch.setattr(download, "EXTRA_BYTES", 0)
    add(store, "tiny/mixtral", "--budget", "550kB", "--calibrate", __file__)
    shards = [path.stat().st_size for path in folder.glob("*.safetensors")]
    assert max(used) <= 550_000 + max(shards) < sum(shards)


def test_a_small_disk_is_refused_before_the_download_and_devices_with_room_are_named(
    hub, store, tmp_path, monkeypatch
) -> None:
    (port,), empty = driver.free_ports(1), tmp_path / "empty"
    here = Device(tmp_path / "here", store.root, network={"mqtt_port": port})
    roomy = Device(tmp_path / "roomy", empty, swarm={"neighbours": [f"127.0.0.1:{port}"]})
    monkeypatch.setattr(store_module, "free_bytes", lambda _: 0)
    with running(here, roomy):
        here.wait(lambda now: sum(m["disk_free_bytes"] > 0 for m in now["node"]["members"]) == 2)
        with pytest.raises(DiskFull, match=r"not enough room.* install it on roomy, which has"):
            add(store, SOURCE, "--config", str(here.config))
    assert hub.weight_bytes() < HEADERS_BYTES


def test_disk_space_is_checked_first_and_counts_what_is_here(hub, store, monkeypatch) -> None:
    disk = 0
    monkeypatch.setattr(install, "socket_of", lambda _: store.root / "no.sock")
    monkeypatch.setattr(store_module, "free_bytes", lambda _: disk - tree_bytes(store.root))
    with pytest.raises(DiskFull, match="not enough room") as caught:
        add(store, SOURCE)
    assert hub.weight_bytes() < HEADERS_BYTES
    assert_clean(store)
    disk = int(str(caught.value).partition(" bytes are needed")[0].split()[-1]) + HEADERS_BYTES
    disk += DeviceSettings().disk_reserve_bytes
    interrupt_import(store, SOURCE)
    assert add(store, SOURCE)


def test_a_download_stops_when_another_program_has_used_the_room(hub, store, monkeypatch) -> None:
    reserve = DeviceSettings().disk_reserve_bytes
    monkeypatch.setattr(install, "socket_of", lambda _: store.root / "no.sock")
    free = iter([2 * reserve])  # for the check before the download
    monkeypatch.setattr(store_module, "free_bytes", lambda _: next(free, reserve))
    with pytest.raises(DiskFull, match=r"device\.disk_free_mb keeps"):
        add(store, SOURCE)
    assert tree_bytes(store.root) < HEADERS_BYTES


@pytest.mark.parametrize(("tag", "says"), [("family", "mamba"), ("tokenizer", "unheard-of")])
def test_an_unsupported_gguf_file_costs_only_its_header(hub, store, tag, says) -> None:
    with pytest.raises(UnsupportedModel, match=says):
        add(store, f"tiny/Llama-GGUF:{tag}")
    assert hub.weight_bytes() < HEADERS_BYTES
    assert_clean(store)


@pytest.mark.parametrize(
    ("change", "says", "most"),
    [
        ({"model_type": "mamba"}, "family 'mamba'", 0),
        ({"quantization_config": {"quant_method": "fp8"}}, "'fp8'.*GGUF", 0),
        ({"hidden_act": "gelu"}, "hidden_act", HEADERS_BYTES),
        ({}, "can run any program", 0),
    ],
)
def test_a_refused_config_costs_no_weights(
    hub, store, folder, tmp_path, change, says, most
) -> None:
    other = hub.repositories["tiny/other"] = shutil.copytree(folder, tmp_path / "other")
    config = other / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | change))
    if not change:
        (other / "model.safetensors.index.json").unlink()
    with pytest.raises(UnsupportedModel, match=says):
        add(store, "tiny/other")
    assert hub.weight_bytes() <= most
    assert_clean(store)


def test_a_gated_model_needs_the_token(hub, store, monkeypatch) -> None:
    hub.gated.add("tiny/Llama-GGUF")
    with pytest.raises(FetchFailed, match=r"is gated.*HF_TOKEN"):
        add(store, SOURCE)
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    assert add(store, SOURCE)


@pytest.mark.parametrize(
    ("source", "says"),
    [
        ("tiny/absent", "the hub has no model tiny/absent"),
        ("hf:tiny/mixtral@v9", "the hub has tiny/mixtral, but no revision 'v9'"),
        ("hf:tiny/mixtral:Q8_0", "has no GGUF files"),
        ("hf:tiny/Llama-GGUF:Q2_K", f"no GGUF file for 'Q2_K'.*{FILE}"),
    ],
)
def test_what_the_hub_lacks_is_named(store, source, says) -> None:
    with pytest.raises(ModelError, match=says):
        add(store, source)
    assert_clean(store)


@pytest.mark.parametrize("source", ["hf:tiny/mixtral", SOURCE])
@pytest.mark.parametrize("state", ["online", "offline", "unreachable"])
def test_the_hubs_cache_is_used_and_left_alone(hub, store, monkeypatch, source, state) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", state == "offline")
    if state == "unreachable":
        hub.server.shutdown()
        hub.server.server_close()
    if state != "online":
        with pytest.raises(FetchFailed, match=r"could not be asked .* copy the model's folder"):
            add(store, source)
    name = source.split(":")[1]
    cache = Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}")
    snapshot = cache / "snapshots" / COMMIT
    shutil.copytree(
        hub.repositories[name], snapshot, copy_function=lambda a, b: Path(b).symlink_to(a)
    )
    (cache / "refs").mkdir()
    (cache / "refs" / "main").write_text(COMMIT)
    before = set(cache.rglob("*"))
    assert COMMIT in add(store, source).source
    assert (hub.sent, set(cache.rglob("*"))) == ([], before)


def test_planning_fetches_only_the_config(hub) -> None:
    assert fetch_config("hf:tiny/mixtral")[0]["model_type"] == "mixtral"
    assert [name for name, *_ in hub.sent] == ["config.json"]


def test_the_mmproj_file_beside_a_gguf_file_is_its_vision_encoder(
    hub: Hub, tmp_path: Path, monkeypatch, capsys
) -> None:
    (folder := tmp_path / "repository").mkdir()
    hub.repositories["tiny/Seeing-GGUF"], source = folder, "hf:tiny/Seeing-GGUF:Q8_0"
    monkeypatch.setitem(IMAGE_TOKEN, "idefics3", "<|im_start|>")
    file = write_tiny_llama(folder / "Seeing-Q8_0.gguf", hidden=128)
    (folder / "mmproj-Other-f16.gguf").write_bytes(b"of another model")
    text_only = add(store := Store(tmp_path / "later"), source)
    assert (text_only.vision, "for text only" in capsys.readouterr().err) == (None, True)

    golden = np.load(Path(__file__).parents[3] / "golden/vision/idefics3.npz")
    (folder / "mmproj-Seeing-f32.gguf").write_bytes(golden["mmproj"].tobytes())
    hub.sent.clear()
    seeing = add(store, source, "--vision")
    assert (seeing.hash, seeing.vision.tower.family) == (text_only.hash, "idefics3")
    assert sum(size for name, _, size in hub.sent if name == file.name) < file.stat().st_size / 2
    assert_clean(store)
    for at, each in enumerate((source, str(file))):
        assert add(Store(tmp_path / f"at-once-{at}"), each).vision == seeing.vision
