"""Real, encrypted daemons whose disks are too small for Qwen4's n-gram table."""

import json
import math
import time
from unittest.mock import patch

import numpy as np
import pytest

from coeld.importing.importer import Precision
from coeld.store import ngram_table
from coeld.store.store import Store
from coeld.trust import swarm_key
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_shards
from lab.models.tiny_hybrids import stored, tensors_of, write_hybrid
from lab.network import PROFILES, Lab, missing
from lab.waiting import until
from tests.harness.answers import ask, sampled_answer

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
if reason := missing():
    pytestmark.append(pytest.mark.skip(reason=reason))

NAME, HEAD_ROWS, PATIENCE_S = "qwen4", 100_003, 90.0


@pytest.fixture
def manifest(tmp_path, monkeypatch):
    """The tiny Qwen4, with a table that is far larger than its weights."""
    folder, tensors = write_hybrid(tmp_path / "source", "qwen4_moe"), dict(tensors_of("qwen4_moe"))
    rng = np.random.default_rng(0)
    for name, value in tensors.items():
        if ".shard_" in name:
            tensors[name] = rng.standard_normal((HEAD_ROWS, value.shape[1]), np.float32)
        elif name.endswith("ngram_heads_vocab_sizes"):
            tensors[name] = np.full(4, HEAD_ROWS)
        elif name.endswith("ngram_heads_offsets"):
            tensors[name] = np.arange(4) * HEAD_ROWS
    write_shards(folder, stored(tensors))
    store = Store(tmp_path / "store")
    monkeypatch.setenv("COELD_STORE", str(store.root))
    monkeypatch.setattr(driver, "ORGANISE_S_MAX", PATIENCE_S)
    with patch.object(ngram_table, "PART_PAGES", 256):
        return import_file(store, folder, NAME, precision=Precision(32))


def start(lab: Lab, folder, manifest, table_share: float) -> list[LabDevice]:
    """The first has imported the model. The others have room for that share of the table."""
    table, key = manifest.ngram_table, swarm_key.new_key()
    rest = sum(ref.bytes for ref in manifest.blobs()) - table.bytes
    limit = {"disk_mb": math.ceil((rest + table_share * table.bytes) / 1e6)}
    devices = [LabDevice(n + 1, folder / f"d{n}", model=NAME) for n in range(len(lab.addresses))]
    for device in devices:
        imports = device is devices[0]
        device.configure_in(lab, 200, device={} if imports else limit, network={"blob_mb_per_s": 0})
        swarm_key.write(device.folder / "state", swarm_key.SwarmKey("demo", key))
        if not imports:
            device.use_own_store()
        device.start()
    driver.wait_settled(devices, len(devices), time.monotonic())
    return devices


def parts_on(device: LabDevice, manifest) -> set[int]:
    store = Store(device.folder / "store")
    return {at for at, ref in enumerate(manifest.ngram_table.parts) if store.has(ref)}


def verdict(device: LabDevice) -> str:
    return json.dumps((device.status() or {}).get("verdict"))


def test_two_small_disks_outlive_the_importer_with_the_same_text(tmp_path, manifest) -> None:
    count = len(manifest.ngram_table.parts)
    with Lab([f"device-{n}" for n in (1, 2, 3)], PROFILES["lan"]) as lab:
        importer, *small = devices = start(lab, tmp_path, manifest, 0.6)
        undisturbed = sampled_answer(importer)
        until(
            lambda: len(set().union(*(parts_on(d, manifest) for d in small))) == count,
            within_s=PATIENCE_S,
        )
        assert all(len(parts_on(device, manifest)) < count for device in small)
        assert sampled_answer(small[0]) == undisturbed
        assert sampled_answer(small[0], importer.kill) == undisturbed
        assert sampled_answer(small[1]) == undisturbed
        driver.stop(devices)


def test_a_disk_too_small_for_a_second_copy_is_named_and_so_is_the_loss(tmp_path, manifest) -> None:
    with Lab(["device-1", "device-2"], PROFILES["lan"]) as lab:
        importer, small = devices = start(lab, tmp_path, manifest, 0.3)
        until(lambda: "Free disk space on device-2" in verdict(importer), within_s=PATIENCE_S)
        undisturbed = sampled_answer(importer)
        assert sampled_answer(small) == undisturbed
        importer.kill()
        until(lambda: '"unavailable"' in verdict(small), within_s=PATIENCE_S)
        status, refusal = ask(small)
        assert status == 503
        assert "of the embedding table of qwen4. Bring back device-1" in refusal["error"]["message"]
        importer.start()
        driver.wait_settled(devices, 2, time.monotonic())
        assert sampled_answer(small) == undisturbed
        driver.stop(devices)
