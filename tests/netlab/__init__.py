"""A lab for networks: devices on one Linux machine, joined by links that behave as told.

Each device is a network namespace with a TUN interface and a control group. One
process, the switch, reads every packet from the TUN of its sender and writes it to that of its
receiver: later, slower, or never. Programs run in it unchanged; only the network differs.

    python -m tests.netlab --devices 4 --profile wifi -- COMMAND     (root; see __main__.py)

    with Lab(["a", "b"], PROFILES["wifi"]) as lab:
        lab.start("a", ["coeld", "up"])
        lab.link("a", "b", loss=0.3)        # one direction
        lab.partition(["a"], ["b"])
        lab.heal()

With `machines`, time is dilated (native/dilate.c): every device has one core of its own and a disk,
and `lab.clock` tells the devices' virtual time. scripts/lab_calibration checks the method.

    with Lab(["a", "b"], PROFILES["lan"], machines=[Machine(), Machine(0.3, DISKS["sd"])]) as lab:

Why not `tc netem`: many kernels lack it; a TUN needs nothing but /dev/net/tun. IPv4 only.
Nothing outlives the lab: namespaces and TUNs belong to the switch's process, which ends with the
lab and then kills what is left in the control groups; the next lab sweeps what a kill of both left.
"""

from tests.netlab.clock import DISKS, Clock, Disk, Machine
from tests.netlab.lab import Lab, missing
from tests.netlab.links import PROFILES, Link, Profile

__all__ = ["DISKS", "PROFILES", "Clock", "Disk", "Lab", "Link", "Machine", "Profile", "missing"]
