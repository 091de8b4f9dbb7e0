"""Defines how a record lists the models that a device has installed, and wants open."""

from enum import IntEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from coeld.ids import ModelHash
from coeld.sizing.lot_sets import LAYERS_MAX, MODEL_LOTS_MAX
from coeld.wire.defaults import NO_DEFAULTS, Defaults

SLOTS_MAX: Final = 4
"""So many models can be open at a time. Each costs a tokenizer and graphs besides its weights."""
MODELS_MAX: Final = 256
"""One record lists at most so many installed or wanted models."""
COUNTER_MAX: Final = 2**53 - 1
"""Every JSON reader keeps integers up to this exact; counters are shown in `/status`."""
VERSION_MAX: Final = 2**31 - 1
"""This bounds a model's version number."""
REPLACES_MAX: Final = 8
"""An update names at most so many earlier versions. A device with a still older one keeps it."""
LABEL_CHARS_MAX: Final = 64
STORE_FORMAT_MAX: Final = 9
"""This is the newest store format that this release reads; see coeld.store.manifest."""

Label = Annotated[str, Meta(max_length=LABEL_CHARS_MAX)]
Counter = Annotated[int, Meta(ge=0, le=COUNTER_MAX)]
Model = Annotated[ModelHash, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Replaced = Annotated[tuple[Model, ...], Meta(max_length=REPLACES_MAX)]
ModelName = Annotated[str, Meta(pattern=r"^(?:[a-z0-9][a-z0-9._-]{0,63})?\Z")]
ModelNames = Annotated[tuple[ModelName, ...], Meta(max_length=MODELS_MAX)]


class Release(NamedTuple):
    """Identifies one version of a model, and compares by version, then by hash.

    A version is an integer in the manifest, hashed with it, and one above the version that it
    replaced at its import. Two devices that imported the same number independently are ordered by
    hash. So all devices agree on the newest, and none can be made newer afterwards. Only the name
    shows which model a version belongs to.
    """

    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)]
    model: Model


def replaced_by_update(model_hash: str, replaces: Replaced) -> Replaced:
    """Return what an update replaces: the model with this hash, and what that one replaced."""
    return (ModelHash(model_hash), *replaces)[:REPLACES_MAX]


_Count = Annotated[int, Meta(ge=1, le=MODEL_LOTS_MAX)]


class CostShape(NamedTuple):
    """Holds the fields of `ModelDemand` that predict the speed of a model that is not open."""

    layers: Annotated[int, Meta(ge=1, le=LAYERS_MAX)]
    experts: _Count
    top_k: Counter
    slices: _Count
    stripes: _Count
    shards: _Count
    lot_bytes: Counter
    requantized_lot_bytes: Counter
    attention_bytes: Counter
    head_bytes: Counter
    embedding_bytes: Counter


class Installed(Struct, frozen=True, array_like=True):
    """Describes a stored model well enough to list it and to plan memory without its manifest."""

    name: ModelName
    release: Release
    disk_bytes: Counter = 0
    trunk_bytes: Counter = 0
    """Every device that has it open needs so much memory."""
    lots_bytes: Counter = 0
    """All its lots need so much memory, once in the swarm."""
    least_bytes: Counter = 0
    """Its lots need so much if they are requantized because memory is short."""
    slack_bytes: Counter = 0
    """So much memory may stay unused on each device, because lots cannot be divided."""
    context_tokens: Counter = 0
    """This is the model's own limit."""
    kv_bytes_per_token: Counter = 0
    state_bytes: Counter = 0
    """One sequence needs so much in all recurrent and sliding-window layers."""
    can_think: bool = False
    dimensions: Counter = 0
    """This is the length of an embedding model's vectors; 1 for a reranker, 0 for a chat model."""
    offloaded_bytes: Counter = 0
    """Its lots need so much memory if their experts are read from disk."""
    can_see: bool = False
    """It has a vision encoder."""
    can_insert: bool = False
    """It has fill-in-the-middle tokens."""
    replaces: Replaced = ()
    """It is an update of these versions, newest first."""
    parameters: Counter = 0
    """This counts the weights of a chat model's matrices."""
    quantization: Annotated[str, Meta(max_length=16)] = ""
    """Most of its experts have this format, such as "Q4_K"."""
    can_switch_thinking: bool = False
    kv_bits: Counter = 16
    """Its KV cache has this precision where `engine.kv_cache_bits` is "auto"."""
    family: Label = ""
    licence: Label = ""
    hidden: Counter = 0
    """This is a chat model's hidden size."""
    has_draft_head: bool = False
    shape: CostShape | None = None
    """Only a chat model has this."""
    store_format: Counter = 0
    """A chat model's manifest has this format."""
    large_images: Annotated[tuple[tuple[Counter, Counter], ...], Meta(max_length=16)] = ()
    """Each pair is a limit for large images in pixels, and the bytes that this device needs to
    encode one, or 0 if a small image needs as much. Releases up to 0.6.0 send none."""

    @property
    def kind(self) -> str:
        return {0: "chat", 1: "reranker"}.get(self.dimensions, "embedding")


class Priority(IntEnum):
    """States why a device wants a model open. A higher one takes memory from a lower one."""

    POSTPONED = -1
    """It is a target of an alias, and is not to be loaded yet: its devices come and go."""
    IDLE = 0
    """It was used some time ago."""
    FALLBACK = 1
    """It takes over if the model that answers for an alias loses its devices."""
    IMPLIED = 2
    """It is the device's default, although `model.name` is not set."""
    ALIAS = 3
    """It answers for an alias with fallbacks."""
    DEFAULT = 4
    WARM = 5
    """It is in use, or within its keep-alive."""
    BUSY = 6
    """It is in use. This is sent only while a request waits somewhere, to avoid gossip."""
    QUEUED = 7
    """Requests wait for it, or had to wait and now have their turn."""


class Want(NamedTuple):
    """States a device's demand for one model."""

    name: ModelName
    priority: Priority
    ticket: Counter
    """This Lamport clock orders wants: the lowest first if QUEUED, otherwise the highest."""


class Unload(NamedTuple):
    """Asks every device to stop wanting a model until the next request for it."""

    name: ModelName
    number: Counter
    """The sender counts its unloads, so that each device follows each only once."""


class InstallState(IntEnum):
    """States how far a device is with a model that its `model.install` names."""

    WAITING = 0
    """It would install the model if it were its turn."""
    RUNNING = 1
    FAILED = 2
    """Its last attempt failed, and it pauses before the next."""
    DONE = 3
    """The swarm has had the model. If it is gone now, its owner has removed it."""


class Install(NamedTuple):
    """Names a model that a device is to install at its first start."""

    name: ModelName
    state: InstallState
    staged_bytes: Counter = 0
    """Its unfinished import holds so much, within a factor of two. It never falls while it runs."""


class Alias(NamedTuple):
    """Gives a model a second name. Of two entries for one name, the later one holds."""

    name: ModelName
    ticket: Counter
    """This is a Lamport clock."""
    target: ModelName
    """It is empty if the alias was removed, and equals `name` for a model's own defaults."""
    defaults: Defaults = NO_DEFAULTS
    label: Label = ""
    """The alias is listed as this, if it was written with a tag or a slash."""

    @property
    def targets(self) -> tuple[str, ...]:
        """Return the models that may answer, the best first."""
        return (self.target, *self.defaults.fallbacks) if self.target else ()


Installs = Annotated[tuple[Install, ...], Meta(max_length=MODELS_MAX)]
Unloads = Annotated[tuple[Unload, ...], Meta(max_length=MODELS_MAX)]
Aliases = tuple[Alias, ...]
