"""Makes a real daemon's decisions independent of the speed and the load of the host.

`sitecustomize.py` in this folder replaces the daemon's measurements. `calibration.json` is one
measurement of the kernels on a shared Xeon core; tests need it to be constant, not current.
"""

from pathlib import Path

SITE = str(Path(__file__).parent)
