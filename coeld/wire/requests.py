"""Defines a generation request and the events of its answer, for all APIs and the engine. Pure.

An API (OpenAI's, Ollama's, …) turns a body into a `GenerationRequest`, and each event into what its
clients expect. An answer is `Admitted`, then any `PromptProgress`, then the model's output with
`DecodeProgress` in between, then `Done`. An error is raised instead.

To add a sampler option, give `GenerationRequest` and coeld.engine.core.sampler.Sampling a field of
the same name, and parse it in coeld.agent.api.openai.request.
"""

from enum import Enum
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

from coeld.ids import NodeId
from coeld.wire.deaths import Uint32
from coeld.wire.defaults import Effort as Effort
from coeld.wire.fair_queue import NO_TICKET, Ticket

Role = Literal["system", "user", "assistant", "tool"]
FinishReason = Literal["stop", "length", "tool_calls"]
PRIVATE_TAG_BITS: Final = 30
REPORTED_SAMPLING: Final = (
    *("temperature", "top_p", "frequency_penalty", "presence_penalty"),
    *("top_k", "min_p", "repetition_penalty"),
)
BIAS_MAX: Final = 100.0
"""This bounds a logit bias. Its negative bans a token, unless a grammar leaves no other."""
USUAL_SAMPLING: Final = {"temperature": 0.8, "top_k": 40, "top_p": 0.95, "min_p": 0.05}
"""llama.cpp and Ollama sample like this if neither the request nor the model sets a value."""


class Call(Struct, frozen=True, kw_only=True):
    """Records that the model called a tool."""

    id: str
    name: str
    arguments: dict[str, Any] | str = {}
    """This is a text if the model wrote no JSON object."""


class Message(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Holds one turn of a conversation."""

    role: Role
    content: str
    reasoning: str = ""
    """An assistant thought this before it answered."""
    calls: tuple[Call, ...] = ()
    """Only an assistant makes calls."""
    call_id: str = ""
    """A tool's result belongs to this call."""
    name: str = ""
    """The result comes from this tool."""
    spelling: tuple[str, ...] = ()
    """The model wrote `content` and `calls` as these texts, which are tokenized separately.
    Clients cannot set it."""


class Tool(Struct, frozen=True, kw_only=True):
    """Describes a function that the model may call."""

    name: str
    description: str = ""
    parameters: dict[str, Any] = {}
    """The arguments follow this JSON schema; an empty one allows any object."""
    strict: bool = False
    """See `OutputFormat.strict`."""


class OutputFormat(Struct, frozen=True, kw_only=True):
    """Constrains the text of an answer."""

    kind: Literal["json_schema", "regex", "grammar"]
    value: Any
    """This is the schema, or the text of the expression or the grammar (GBNF, EBNF or Lark)."""
    strict: bool = False
    """If set, keywords that cannot be enforced are refused instead of ignored."""


class SourceFile(Struct, frozen=True):
    """Holds a part of another file, which helps to fill in the middle."""

    text: str
    filename: str = ""


class Relayed(Struct, frozen=True, kw_only=True):
    """Lets any member compute an answer as the device that received the request would."""

    context_tokens: int
    image_pixels_max: int
    """These two are that device's limits."""
    is_remote: bool = True
    """That device is another one."""
    tokens: tuple[int, ...] = ()
    """The client has the output of these tokens from an earlier coordinator."""
    private_tag: Annotated[int, Meta(ge=0, lt=1 << PRIVATE_TAG_BITS)] | None = None
    """Without `cache_prompt`, only this random number finds the answer's KV pages."""
    utc_offset_s: Annotated[int, Meta(gt=-86_400, lt=86_400)] | None = None
    """A template prints the date in this time zone."""
    prompt_crc: int | None = None
    """The prompt of the earlier coordinator had this checksum."""
    trace_id: Uint32 = 0
    """See coeld.wire.deaths."""


class Drill(Struct, frozen=True):
    """Has an answer go on without a device after some tokens; see coeld.engine.core.drill."""

    node: NodeId
    after_tokens: Annotated[int, Meta(ge=1)]


class DrillObstacle(Enum):
    """Says why a drill has ended early. The name is the `code` of its error."""

    BUSY = "the devices had other work"
    NO_STANDBY = "no standby can replace that device"
    NOT_READY = "the standbys have too little memory to take over at once"


class GenerationRequest(Struct, frozen=True, kw_only=True):
    """Holds a validated request: `messages` to answer, or a `prompt` to continue. An option that is
    None takes the model's default."""

    messages: tuple[Message, ...] | None = None
    images: dict[str, bytes] = {}
    """This maps the marks in the messages to files: see coeld.wire.images."""
    low_detail: tuple[str, ...] = ()
    """The images with these marks count as small, whatever their size."""
    large_image_pixels_max: int = 0
    """Unless this is 0, it limits the images that are not small; see coeld.store.image_sizes."""
    prompt: str | tuple[int | str, ...] | None = None
    """This is a text, or tokens that may have texts between them."""
    suffix: str = ""
    """The model fills in the middle between `prompt` and this."""
    files: tuple[SourceFile, ...] | None = None
    """These precede the prompt, the last ones if not all fit. Unless this is None, the model fills
    in the middle even without a suffix."""
    echo: bool = False
    """The answer begins with `prompt`, and `logprobs` covers its tokens, too."""
    tools: tuple[Tool, ...] = ()
    """The prompt lists all of these, so that the choice of tools does not change it."""
    allowed_tools: tuple[str, ...] | None = None
    """Only the tools with these names may be called; None allows all."""
    tool_choice: Literal["auto", "none", "required"] = "auto"
    parallel_calls: bool | None = None
    form: OutputFormat | None = None
    schema_descriptions: bool | None = None
    """Unless this is False, the last message gets the descriptions in the schema of `form`."""
    description_chars_max: int | None = None
    """Each of them is cut to this length. The engine sets it if they do not fit."""
    effort: Effort | None = None
    """This sets how much the model reasons first."""
    effort_is_named: bool = False
    """The client has chosen this level, and not merely turned reasoning on."""
    reasoning_budget_tokens: int | None = None
    """Reasoning is closed after so many tokens. -1 sets no limit, whatever the effort."""
    reasoning_budget_message: str | None = None
    """The reasoning then ends with this text, or else with a default sentence."""
    template: dict[str, Any] = {}
    """The chat template also gets these variables, such as enable_thinking."""
    date_s: float | None = None
    """A template that prints the date uses this Unix time instead of the present. If it is set,
    nothing is recalled of the conversation."""
    documents: tuple[dict[str, Any], ...] = ()
    """The model answers from these sources, which usually have `title` and `text`."""
    continue_final: bool = False
    """Continue a final assistant message (prefill) instead of starting a new turn."""
    add_generation_prompt: bool = True
    """The prompt ends with the beginning of the assistant's turn."""
    truncate: bool | None = None
    """Drop the oldest turns of a conversation that does not fit the context."""
    truncate_ahead: bool = False
    """Drop turns earlier and more of them, for a client that does not send them again."""
    dropped_messages: int = 0
    """So many were dropped already, because the conversation had too many."""
    context_tokens: int = 0
    """The client may set a limit, beyond which prompts are truncated or refused; 0 sets none."""
    shift: bool = True
    """If False, the answer ends at that limit, too."""
    context: tuple[int, ...] | None = None
    """The answer continues from this `Done.context`. An empty one only asks for a new one."""
    max_tokens: int | None = None
    stop: tuple[str, ...] = ()
    stop_token_ids: tuple[int, ...] = ()
    indent_min: int = 0
    """The answer ends at a new line that begins with fewer spaces and tabs."""
    decode_s_max: float = 0.0
    """The answer ends at the first line break after this much decoding; 0 sets no limit."""
    ignore_eos: bool = False
    bans_eos: bool = False
    """The end tokens are never sampled, which is what llama.cpp means by `ignore_eos`."""
    skip_special_tokens: bool = True
    repetition_guard: bool = True
    """End an answer that only repeats itself."""
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    """0 keeps all tokens."""
    min_p: float | None = None
    temperature_last: bool | None = None
    repetition_penalty: float | None = None
    """1 applies no penalty."""
    frequency_penalty: float | None = None
    presence_penalty: float | None = None
    penalty_window: int | None = None
    """See coeld.engine.core.sampler.Sampling."""
    logit_bias: dict[int, float] = {}
    text_bias: dict[str, float] = {}
    """This works like `logit_bias`, on each token of each text."""
    logprobs: int | None = None
    """Return the log probability of each token, and of this many alternatives."""
    return_tokens: bool = False
    """Fill in `TextDelta.tokens`."""
    seed: int | None = None
    cache_prompt: bool = True
    tenant: int = 0
    """This number stands for the request's API key, on every member; 0 means none."""
    kl_budget: float | None = None
    """The answer may lose this much by pruning and quantized transfers, in nats per token."""
    stream: bool = True
    """If False, the client waits for the whole answer, so its text may come in longer pieces."""
    ignored_fields: tuple[str, ...] = ()
    """These fields of the client's request have no effect. `Done` reports them."""
    strict: bool = False
    """Refuse the request instead of ignoring a field or omitting an attachment."""
    ticket: Ticket = NO_TICKET
    relayed: Relayed | None = None
    """This lets another engine continue the answer: see coeld.agent.forwarding."""
    cache_salt: str = ""
    dictated: tuple[int, ...] = ()
    """The answer begins with these tokens, whatever the model would choose."""
    drill: Drill | None = None
    """Only /bench sets these two."""

    @property
    def cache_scope(self) -> bytes:
        """Name the client. Only requests with the same name share what is cached or recalled."""
        return f"{self.tenant or ''}{ascii(self.cache_salt) if self.cache_salt else ''}".encode()

    @property
    def fills_middle(self) -> bool:
        return bool(self.suffix) or self.files is not None


class Admitted(Struct, frozen=True, tag_field="ev", tag="admitted"):
    """The request is valid and will be answered, perhaps after others."""

    prompt_tokens: int
    sampling: dict[str, float] = {}
    """This has the values of REPORTED_SAMPLING, with all defaults applied."""
    date_s: float | None = None
    spellings: dict[int, tuple[str, ...]] = {}
    """These two were recalled for a forwarded request, the latter by the index of the message."""
    prompt_crc: int | None = None


class PromptProgress(Struct, frozen=True, tag_field="ev", tag="progress"):
    """Reports the prefill when it begins, and after each chunk."""

    processed_tokens: int
    """The count includes the cached tokens."""
    cached_tokens: int | None = None
    """This is None while the request waits for its prefill to begin."""
    elapsed_s: float = 0.0
    remaining_s: float | None = None
    """This estimate is None until a chunk has been timed."""


class DecodeProgress(Struct, frozen=True, tag_field="ev", tag="generated"):
    """Counts the generated tokens now and then, also those of a tool call that is held back."""

    generated_tokens: int


class Logprob(Struct, frozen=True):
    """Gives the probability of a token as a natural logarithm."""

    token: str
    logprob: float | None
    """The first token of an echoed prompt has none."""
    bytes: tuple[int, ...]
    top: tuple["Logprob", ...] = ()
    """These were the likeliest tokens in its place, in descending order."""
    id: int = 0


class TextDelta(Struct, frozen=True, tag_field="ev", tag="token"):
    """Continues the answer."""

    text: str
    logprobs: tuple[Logprob, ...] = ()
    tokens: tuple[int, ...] = ()
    """Both cover the tokens since the last such event, of which some may have given no text."""


class Reasoning(Struct, frozen=True, tag_field="ev", tag="reasoning"):
    """Continues the reasoning that precedes the answer."""

    text: str


class CallBegun(Struct, frozen=True, tag_field="ev", tag="call"):
    """The model has written a complete call; its arguments follow at once."""

    index: int
    """The first call of an answer is 0."""
    call_id: str
    name: str


class Arguments(Struct, frozen=True, tag_field="ev", tag="arguments"):
    """Carries a call's arguments as one complete JSON object."""

    index: int
    text: str


class TokensSent(Struct, frozen=True, tag_field="ev", tag="sent"):
    """All output so far comes from these tokens and those reported before, so another coordinator
    could continue from here. It is sent only for relayed requests, and reaches no API."""

    tokens: tuple[int, ...]


class Done(Struct, frozen=True, kw_only=True, tag_field="ev", tag="done"):
    """The answer is complete."""

    finish_reason: FinishReason
    prompt_tokens: int
    cached_tokens: int
    """This many tokens of the prompt came from the prefix cache."""
    completion_tokens: int
    reasoning_tokens: int = 0
    reasoning_budget_reached: bool = False
    """The reasoning was closed before the model had finished it."""
    repeats: bool = False
    """It was cut off because it only repeated itself."""
    context_limit: str = ""
    """If the answer filled the context, this says whose limit that is, and what helps."""
    stop_sequence: str | None = None
    """This stop string ended the answer."""
    incomplete_call: bool = False
    """A tool call was cut off, malformed or against its schema, so no call was delivered."""
    dropped_messages: int = 0
    """`GenerationRequest.truncate` removed this many messages."""
    dropped_files: int = 0
    """So many of `GenerationRequest.files` did not fit."""
    shortened_descriptions: bool = False
    """The schema's descriptions were cut or left out, to leave room for the answer."""
    omitted_attachments: int = 0
    """The prompt has a note in place of this many images and files."""
    ignored_fields: tuple[str, ...] = ()
    context: tuple[int, ...] = ()
    """This holds the tokens of prompt and answer, if `GenerationRequest.context` was given."""
    prefill_s: float
    decode_s: float
    decode_split: dict[str, Any]
    stalls: list[float]
    wire: dict[str, Any]
    requantized: dict[str, Any] = field(name="narrow")
    prefill_split: dict[str, Any] = {}
    gpu: bool = False
    """A GPU of any device has computed a part of it."""
    onnxruntime_rows: int = 0
    """ONNX Runtime has computed this many expert rows, on all devices."""
    pruning: dict[str, Any] | None = None
    """With a KL budget, this says how the prompt was pruned, or why it was not."""
    coordinator: str = ""
    """This device has generated the last token."""
    devices: tuple[str, ...] = ()
    """These devices have computed. An engine lists the ids of its stages; the agent that received
    the request adds the coordinators, and replaces all ids by names."""
    answered_by_model: str = ""
    """That agent sets this if the request named an alias with fallbacks."""


AnswerEvent = (
    Admitted
    | PromptProgress
    | DecodeProgress
    | TextDelta
    | Reasoning
    | CallBegun
    | Arguments
    | TokensSent
    | Done
)


class Embedded(Struct, frozen=True, tag_field="ev", tag="embedded"):
    """Holds the vectors of some texts."""

    vectors: list[list[float]]
    """Each has length 1; they are in the order of the texts."""
    tokens: list[int]
    """Each text had so many."""
    truncated: tuple[int, ...] = ()
    """The texts with these indices were cut to fit the context."""

    @property
    def prompt_tokens(self) -> int:
        return sum(self.tokens)
