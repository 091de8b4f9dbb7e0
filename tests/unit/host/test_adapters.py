"""Settings of network adapters, from an imitated /sys tree and the kernel's structs."""

import ctypes
import fcntl
import struct

import pytest

from coeld.host.adapters import Adapter, connected_adapters
from tests.fakes.cpus import imitate

FILES = {
    "absent0": {"device/vendor": "", "operstate": "up", "speed": "100"},
    "absent1": {"device/vendor": "", "operstate": "down", "speed": "-1"},
    "absent2": {"device/vendor": "", "operstate": "up", "phy80211/name": "phy0"},
    "bridge": {"operstate": "up", "speed": "10"},
}
TREE = {f"sys/class/net/{name}/{file}": FILES[name][file] for name in FILES for file in FILES[name]}


def test_connected_hardware_is_listed_even_if_the_kernel_refuses_to_say_more(tmp_path) -> None:
    found = connected_adapters(imitate(tmp_path, TREE))
    assert found == [Adapter("absent0", mbit_per_s=100), Adapter("absent2", wireless=True)]


@pytest.mark.parametrize(("name", "rx_usecs"), [("macb", 49), ("r8152", 49_000)])
def test_the_answers_of_a_driver_are_read(tmp_path, monkeypatch, name, rx_usecs) -> None:
    def driver(_socket: object, request: int, ifreq: bytes) -> bytes:
        if request == 0x8B2D:  # struct iw_param: value, fixed, disabled, flags
            return ifreq[:16] + struct.pack("iBBH16x", 0, 1, 0, 1)
        words = (ctypes.c_uint32 * 8).from_address(struct.unpack_from("P", ifreq, 16)[0])
        coalesce, eee = [0x0E, rx_usecs, 0, 0, 0, 7, 0, 0], [0x44, 0, 0, 0, 1, 0, 0, 0]
        info = [0x03, *struct.unpack("7I", name.encode().ljust(28, b"\0"))]
        gathers = [0x18, 1, 0, 0, 0, 0, 0, 0]
        words[:] = {each[0]: each for each in (coalesce, eee, info, gathers)}[words[0]]
        return ifreq

    monkeypatch.setattr(fcntl, "ioctl", driver)
    assert connected_adapters(imitate(tmp_path, TREE)) == [
        Adapter(
            "absent0", mbit_per_s=100, coalesce_us=49, eee=True, driver=name, scatter_gather=True
        ),
        Adapter("absent2", wireless=True, power_save=True),
    ]
