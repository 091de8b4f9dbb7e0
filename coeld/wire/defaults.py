"""Defines the request defaults of an alias: a Modelfile's SYSTEM, MESSAGE and PARAMETER. Pure."""

from collections.abc import Collection, Mapping
from typing import Annotated, Any, Final, Literal, get_args

import msgspec
from msgspec import Meta, Struct

from coeld.errors import BadRequest

BYTES_MAX: Final = 32 << 10
"""This limits the encoded defaults of one alias, because every device receives them."""
FALLBACKS_MAX: Final = 8
NO_EFFECT: Final = frozenset((
    "draft_num_predict", "f16_kv", "logits_all", "low_vram", "main_gpu", "mirostat_eta",
    "mirostat_tau", "num_batch", "num_gpu", "num_gqa", "num_keep", "num_thread", "numa",
    "penalize_newline", "use_mlock", "use_mmap", "vocab_only",
))  # fmt: skip
"""These parameters configure Ollama's runner, or Ollama itself ignores them."""
UNSET: Final = {
    "mirostat": (0,),
    "num_ctx": (0, -1),
    "num_predict": (0, -1, -2),
    "seed": (-1,),
    "tfs_z": (1,),
    "typical_p": (1,),
}
"""These values turn a parameter off."""
OWN_PARAMETERS: Final = (
    "kl_budget", "think", "schema_descriptions", "reasoning_budget_tokens",
    "continue_final_message",
)  # fmt: skip
"""A Modelfile of Ollama cannot have these."""

Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]
_Tokens = Annotated[int, Meta(ge=1, le=1 << 24)]
_Share = Annotated[float, Meta(ge=0, le=1)]
_Penalty = Annotated[float, Meta(ge=-2, le=2)]
_Stop = Annotated[str, Meta(min_length=1, max_length=1024)]


class ExampleMessage(Struct, frozen=True, forbid_unknown_fields=True):
    """Holds a message that precedes every conversation."""

    role: Literal["system", "user", "assistant"]
    content: str = ""
    thinking: str = ""


class Defaults(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Holds the values for what a request leaves out. Except for those in OWN_PARAMETERS,
    names and meanings are those of Ollama's requests."""

    system: str = ""
    messages: tuple[ExampleMessage, ...] = ()
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_k: Annotated[int, Meta(ge=-1, le=1 << 24)] | None = None
    top_p: _Share | None = None
    min_p: _Share | None = None
    repeat_penalty: Annotated[float, Meta(ge=0.1, le=10)] | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, le=1 << 24)] | None = None
    frequency_penalty: _Penalty | None = None
    presence_penalty: _Penalty | None = None
    seed: Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)] | None = None
    stop: tuple[_Stop, ...] = ()
    num_predict: _Tokens | None = None
    num_ctx: _Tokens | None = None
    kl_budget: _Share | None = None
    think: bool | Effort | None = None
    schema_descriptions: bool | None = None
    reasoning_budget_tokens: Annotated[int, Meta(ge=-1, le=1 << 24)] | None = None
    continue_final_message: bool | None = None
    fallbacks: Annotated[tuple[str, ...], Meta(max_length=FALLBACKS_MAX)] = ()
    """These models answer when the alias's target cannot, the best first. They are stored here
    because version 0.4.0 ignores an unknown default, but rejects a longer `Alias`."""

    def __bool__(self) -> bool:
        return self != Defaults()

    def given(self) -> dict[str, Any]:
        """Return the request fields that are set, as JSON values."""
        return dict(msgspec.to_builtins(self.without(["fallbacks"])))

    def encoded(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def without(self, names: Collection[str]) -> "Defaults":
        """Return a copy in which these fields are not set."""
        return msgspec.structs.replace(self, **{name: getattr(NO_DEFAULTS, name) for name in names})

    def updated(self, changes: Mapping[str, Any]) -> "Defaults":
        """Return a copy with other values, skipping those in NO_EFFECT. Raises BadRequest."""
        values = msgspec.to_builtins(self)
        for name, value in changes.items():
            if name in NO_EFFECT or value is None or value in UNSET.get(name, ()):
                values.pop(name, None)
            elif name in (*TEXTS, *PARAMETERS):
                values[name] = _from_text(name, value) if isinstance(value, str) else value
            else:
                raise BadRequest(
                    f"The parameter {name[:64]} is not supported. Use {', '.join(PARAMETERS)}.",
                    "parameters",
                )
        try:
            result = msgspec.convert(values, Defaults, strict=False)
            size = len(result.encoded())
        except msgspec.ValidationError as exc:
            what, _, where = str(exc).partition(" - at ")
            raise BadRequest(f"{where.strip('`$.')}: {what}.", "parameters") from None
        except UnicodeEncodeError:
            raise BadRequest("The defaults are not valid UTF-8.", "system") from None
        if size > BYTES_MAX:
            raise BadRequest(
                f"The defaults take {size} bytes, and the limit is {BYTES_MAX}. Shorten the system "
                "prompt and the messages, or send them with each request.",
                "system",
            )
        return result


def _from_text(name: str, text: str) -> Any:
    """Convert what msgspec does not. Raises BadRequest."""
    if name != "think":
        return [text] if name == "stop" else text
    choices = {"false": False, "true": True} | {level: level for level in get_args(Effort)}
    if text.lower() not in choices:
        raise BadRequest(f"think must be one of {', '.join(choices)}.", "parameters")
    return choices[text.lower()]


NO_DEFAULTS: Final = Defaults()
TEXTS: Final = "system", "messages"
PARAMETERS: Final = tuple(f for f in Defaults.__struct_fields__ if f not in (*TEXTS, "fallbacks"))
