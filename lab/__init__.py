"""The lab: what tests, benchmarks and scripts use to run coeld under controlled conditions.

It imports none of them, and is not part of the installed package.
"""

import os

SWARM = f"test-{os.getpid()}"
"""Parallel tests share device ids and models. With this swarm name they refuse each other."""
