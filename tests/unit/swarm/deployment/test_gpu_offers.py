"""A GPU's speed and memory, from the engine's report to the placement."""

import sys

import msgspec
import pytest
from msgspec.structs import replace

from coeld.diagnosis.checks import machine
from coeld.diagnosis.host_checks import suggest_gpu
from coeld.host.gpu import GpuSensor
from coeld.host.sensors import Sensors
from coeld.ids import ModelHash, NodeId
from coeld.settings.config import parse
from coeld.sizing.facts import GpuOffer, ModelDemand, Resources
from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.deployment.planner import predicted_winner
from coeld.swarm.perception.thresholds import with_resources
from coeld.wire.ipc.gpu import GpuStatus
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord
from tests.fakes.cpus import imitate
from tests.harness.sensor_sources import FakeNvml

GB = 10**9
DEMAND = ModelDemand(ModelHash("5e" * 32), "m", 8, 4, GB // 8, 0, top_k=2, hidden=1024)
PLAIN = DeviceRecord(
    NodeId("a" * 16), 1, 1, memory_budget_bytes=4 * GB, kernel_mb_per_s=10_000, row_mb_per_s=50_000
)


def offer(memory_bytes: int) -> GpuOffer:
    return GpuOffer(memory_bytes, 40_000, 500_000, 100_000)


@pytest.mark.parametrize(
    ("gpu_bytes", "budget_bytes", "speeds"),
    [
        (8 * GB, 4 * GB, (40_000, 500_000)),
        (2 * GB, 4 * GB, (16_000, 166_666)),
        (0, 4 * GB, (10_000, 100_000)),  # shared, and the weights have all of it
        (0, 6 * GB, (16_000, 166_666)),
    ],
)
def test_a_gpu_adds_speed_for_what_it_can_keep_and_no_room(gpu_bytes, budget_bytes, speeds) -> None:
    plain = replace(PLAIN, memory_budget_bytes=budget_bytes)
    (device,) = fleet_of(DEMAND, [Offer(replace(plain, gpu=offer(gpu_bytes)))]).devices.values()
    assert (device.mb_per_s, device.row_mb_per_s) == speeds
    assert (
        device.memory_bytes == fleet_of(DEMAND, [Offer(plain)]).devices[plain.origin].memory_bytes
    )


@pytest.mark.parametrize("faster", [0, 1])
def test_of_two_equal_devices_the_one_with_a_gpu_gets_more_lots(faster: int) -> None:
    records = [replace(PLAIN, origin=NodeId(c * 16), memory_budget_bytes=3 * GB) for c in "ab"]
    records[faster] = replace(records[faster], gpu=offer(8 * GB))
    fleet = fleet_of(DEMAND, [Offer(record) for record in records])
    owners = {block.device: block.size for block in predicted_winner(fleet).primary}
    assert owners[records[faster].origin] > owners[records[1 - faster].origin]


def test_an_offer_is_gossiped_in_steps_and_withdrawn_after_a_failure() -> None:
    def reported(record: DeviceRecord, gpu: GpuOffer | None) -> DeviceRecord:
        measured = Resources(4 * GB, GB, 0, 10_000, gpu=gpu)
        return with_resources(record, measured, 4 * GB)

    status = GpuStatus("active", dedicated_bytes=8 * GB, decode_speedup=4, prefill_speedup=10)
    first = reported(PLAIN, measured := status.offer(10_000, 50_000))
    assert first.gpu == pytest.approx((8 * GB, 40_000, 500_000, 1), rel=0.25)
    assert reported(first, measured.slowed(0.9)).gpu == first.gpu
    assert reported(first, None).gpu is None
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert([0, 0, 1, 1], GpuOffer)


def test_copies_in_shared_memory_do_not_shrink_the_budget(tmp_path) -> None:
    def budget(available_kb: int, gpu_bytes: int) -> int:
        sensors = Sensors(0, 0, tmp_path, tmp_path)
        meminfo.write_text(f"MemTotal: 8000000 kB\nMemAvailable: {available_kb} kB\n")
        return sensors.sample(worker_bytes=gpu_bytes).memory_budget_bytes

    (meminfo := tmp_path / "proc/meminfo").parent.mkdir()
    meminfo.write_text("MemTotal: 8000000 kB\nMemAvailable: 6000000 kB\n")
    assert budget(6_000_000, 0) == budget(4_000_000, 2_000_000 * 1024)


def test_doctor_suggests_a_gpu_that_it_finds_and_names_one_that_has_failed(tmp_path) -> None:
    files = {
        "renderD128/device/vendor": "0x8086",
        "renderD129/device/vendor": "0x1002",
        "renderD129/device/mem_info_vram_total": 8 * GB,
        "renderD129/device/mem_info_vram_used": GB,
        "renderD130/device/vendor": "0x1af4",
    }
    imitate(tmp_path / "sys/class/drm", {name: f"{value}\n" for name, value in files.items()})
    found = [(gpu.name, gpu.memory_free_bytes) for gpu in GpuSensor(tmp_path).read()]
    assert found == [("Intel GPU", None), ("AMD GPU", 7 * GB)]
    sensors = Sensors(0, 0, tmp_path, tmp_path).status()
    (suggestion,) = suggest_gpu(parse(""), sensors, 4 * GB)
    assert ('`gpu = "auto"` under' in suggestion.found, suggestion.advice) == (True, "")
    assert not [*suggest_gpu(parse('[engine]\ngpu = "auto"'), sensors, 4 * GB)]
    for weights_gb, free_gb, gains in (1, 4, True), (4, 1, False), (3, 3, False), (0, 5, False):
        memory = replace(sensors.memory, total_bytes=8 * GB, available_bytes=free_gb * GB)
        integrated = replace(sensors, memory=memory, gpus=sensors.gpus[:1])
        assert any(suggest_gpu(parse(""), integrated, weights_gb * GB)) == gains
    *_, check = machine(sensors, GpuStatus("failed", "it has not answered for 30 s"))
    assert ("not answered" in check.found, "CPU computes" in check.advice) == (True, True)


def test_wsl_shows_a_gpu_where_windows_has_the_driver_of_nvidia(tmp_path, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "pynvml", FakeNvml())
    assert GpuSensor(imitate(tmp_path, {"dev/dxg": ""})).read() == []
    imitate(tmp_path, {"usr/lib/wsl/lib/libnvidia-ml.so.1": ""})
    assert GpuSensor(tmp_path).read() == GpuSensor(tmp_path, FakeNvml()).read() != []


def test_a_gpu_that_is_not_in_use_is_gossiped_without_an_offer(tmp_path) -> None:
    files = {"vendor": "0x1002", "mem_info_vram_total": str(8 * GB)}
    imitate(tmp_path / "sys/class/drm/renderD128/device", files)
    record = with_resources(PLAIN, Sensors(0, 0, tmp_path, tmp_path).sample(), GB)
    assert (record.gpu_name, record.gpu_memory_bytes, record.gpu) == ("AMD GPU", 8 * GB, None)
