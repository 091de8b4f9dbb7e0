"""The model shapes and the board that tests plan with."""

from coeld.planning.shape import ShapeFile, parse_shape
from coeld.planning.toml_file import shipped

PI5 = "raspberry-pi-5"


def shape(name: str) -> ShapeFile:
    return parse_shape(shipped("shapes")[name], name)


QWEN = shape("Qwen3-30B-A3B")
PLAN_QWEN = ["plan", "--model", QWEN.name, "--devices", f"4x{PI5}"]
