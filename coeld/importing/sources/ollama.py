"""Reads a model that Ollama has on this machine. Ollama need not be running.

Manifests are at `manifests[-v2]/HOST/NAMESPACE/MODEL/TAG` and name their layers in `blobs/` by
digest. A manifest may instead list one child manifest for each of Ollama's runners.
"""

import os
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct

from coeld.errors import BadModelFile, BadRequest, UnsupportedModel
from coeld.wire.defaults import NO_DEFAULTS, Defaults

PREFIX: Final = "ollama:"
SERVICE_FOLDERS: Final = (
    "/usr/share/ollama/.ollama/models",
    "/var/lib/ollama/.ollama/models",
    "/var/lib/ollama/models",
    "/var/lib/ollama",
    "/var/snap/ollama/common/models",
)
TREES: Final = ("manifests-v2", "manifests")
DEFAULT_PARTS: Final = ("registry.ollama.ai/", "ollama.com/", "library/")
LAYER: Final = "application/vnd.ollama.image."
USED_LAYERS: Final = frozenset(("model", "projector", "params", "system", "messages"))
MANIFEST_BYTES_MAX: Final = 1 << 20


class _Node(Struct, rename="camel"):
    """Holds a manifest, a list of them, or a layer."""

    media_type: str = ""
    digest: Annotated[str, Meta(pattern=r"\A(sha256:[0-9a-f]{64})?\Z")] = ""
    runner: str = ""
    layers: "list[_Node] | None" = None
    manifests: "list[_Node] | None" = None


class OllamaModel(NamedTuple):
    """Holds what an import takes from the layers of a model."""

    weights: Path
    projector: Path | None
    defaults: Defaults
    omitted: tuple[str, ...]
    """Names the layers and parameters that the import leaves out."""


def manifests() -> dict[str, Path]:
    """Returns every readable manifest, by canonical name."""
    users = ("", os.environ.get("SUDO_USER", ""))
    homes = [os.path.expanduser(f"~{user}/.ollama/models") for user in users]  # noqa: PTH111
    chosen = os.environ.get("OLLAMA_MODELS")
    found: dict[str, Path] = {}
    for root in [chosen] if chosen else [*homes, *SERVICE_FOLDERS]:
        for tree in (Path(root, tree).absolute() for tree in TREES):
            for path in tree.glob("*/*/*/*") if os.access(tree, os.R_OK) else ():
                if os.access(path, os.R_OK):
                    found.setdefault(name_of(path), path)
    return found


def canonical(name: str) -> str:
    """Returns the name in lower case, without the default host, namespace and tag."""
    name = name.lower()
    for part in (PREFIX, "https://", *DEFAULT_PARTS):
        name = name.removeprefix(part)
    return name.removesuffix(":latest")


def name_of(manifest: Path) -> str:
    return canonical(f"{'/'.join(manifest.parts[-4:-1])}:{manifest.name}")


def is_manifest(path: Path) -> bool:
    """`path` is absolute."""
    in_tree = len(path.parts) > 5 and path.parts[-5] in TREES
    return in_tree and path.is_file() and (path.parents[4] / "blobs").is_dir()


def read_model(manifest: Path) -> OllamaModel:
    """Raises BadModelFile, UnsupportedModel, OSError."""
    name, blobs = name_of(manifest), manifest.parents[4] / "blobs"
    root = _read(manifest, name)
    for node in sorted(root.manifests or [root], key=lambda node: node.runner != "llamacpp"):
        child = blobs / node.digest.replace(":", "-")
        layers = node.layers or (child.is_file() and _read(child, name).layers) or []
        kinds = [layer.media_type.removeprefix(LAYER) for layer in layers]
        if kinds.count("model") == 1 and "adapter" not in kinds:
            paths = (blobs / layer.digest.replace(":", "-") for layer in layers)
            return _model(name, dict(zip(kinds, paths, strict=True)))
    raise UnsupportedModel(
        f"Ollama's {name} is not one GGUF file (it is a cloud, MLX or split model, or has a LoRA "
        "adapter): add it from the hub, as hf:ORG/NAME-GGUF:Q4_K_M."
    )


def _model(name: str, layers: dict[str, Path]) -> OllamaModel:
    for kind in USED_LAYERS & layers.keys():
        if not layers[kind].is_file():
            raise BadModelFile(f"Ollama's {name} lacks {layers[kind]}: run `ollama pull {name}`.")
    omitted = [kind.upper() for kind in layers if kind not in USED_LAYERS | {"license"}]
    defaults = NO_DEFAULTS
    for key, value in _settings(name, layers).items():
        try:
            defaults = defaults.updated({key: value})
        except BadRequest:
            omitted.append(key.upper() if key in layers else f"PARAMETER {key} {value}")
    return OllamaModel(layers["model"], layers.get("projector"), defaults, tuple(omitted))


def _settings(name: str, layers: dict[str, Path]) -> dict[str, Any]:
    """Return the parameters, the system prompt and the messages. Raises BadModelFile, OSError."""
    found: dict[str, Any] = {}
    try:
        if path := layers.get("params"):
            found |= msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        if path := layers.get("system"):
            found["system"] = path.read_text("utf-8")
        if path := layers.get("messages"):
            found["messages"] = msgspec.json.decode(path.read_bytes())
    except (msgspec.DecodeError, UnicodeError, RecursionError) as exc:
        raise BadModelFile(f"Ollama's {path} is damaged: run `ollama pull {name}`.") from exc
    return found


def _read(path: Path, name: str) -> _Node:
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(MANIFEST_BYTES_MAX), type=_Node)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as exc:
        raise BadModelFile(
            f"Ollama's manifest {path} is damaged: run `ollama pull {name}`."
        ) from exc
