"""Gives a real daemon the temperature and voltage sensors of a Raspberry Pi 5, without root.

`python -m lab.daemons.pi_sensors FOLDER WORDS` is `coeld WORDS`, with these sensors read from the
files in FOLDER. All others are the machine's own.
"""

import runpy
import sys
from pathlib import Path

from coeld.host import sensors
from coeld.host.cpu import clock


class PiSensors:
    def __init__(self, folder: Path, celsius: int = 50) -> None:
        self.folder = folder
        self.coeld = sys.executable, "-m", __name__, str(folder)
        """Replaces the program `coeld` in a command. It needs the checkout on Python's path."""
        self.set(celsius)

    def set(self, celsius: int, under_voltage: bool = False) -> None:
        """A running daemon sees the values with its next sample."""
        files = {
            "sys/firmware/devicetree/base/model": "Raspberry Pi 5 Model B Rev 1.0\0",
            "sys/class/thermal/thermal_zone0/type": "cpu-thermal",
            "sys/class/thermal/thermal_zone0/temp": 1000 * celsius,
            "sys/class/hwmon/hwmon1/name": "rpi_volt",
            "sys/class/hwmon/hwmon1/in0_lcrit_alarm": int(under_voltage),
        }
        for name, value in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / "new").write_text(f"{value}\n")
            (self.folder / "new").replace(self.folder / name)


if __name__ == "__main__":
    folder = Path(sys.argv.pop(1))
    sensors.HeatSensor = lambda _root: clock.HeatSensor(folder)
    runpy.run_module("coeld", run_name="__main__")
