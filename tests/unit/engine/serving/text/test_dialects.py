"""Masks and parsers together: what each family really writes passes, and nothing invalid does."""

import numpy as np
import pytest
from jsonschema import validate
from msgspec.structs import replace

from coeld.engine.serving.text.tokenizer import Context
from coeld.store.capabilities import can_think
from coeld.wire.requests import Call, GenerationRequest, Message, OutputFormat, Tool
from lab.sizes import sized
from tests.harness.chat_models import NAMES, Forbidden, closing_bias, generated, scripted
from tests.harness.interrupted_answers import check_cuts, writing

SCHEMAS = {
    "light": {
        "type": "object",
        "properties": {"on": {"type": "boolean"}, "room": {"type": "string"}},
        "required": ["on", "room"],
    },
    "light.dim": {"type": "object", "properties": {"level": {"type": "integer"}}},
}
TOOLS = tuple(Tool(name=name, parameters=schema) for name, schema in SCHEMAS.items())
ASK = GenerationRequest(messages=(Message(role="user", content="hi"),), tools=TOOLS)
REQUIRED = replace(ASK, tool_choice="required")
ANY_JSON = OutputFormat(kind="json_schema", value={})

LIGHT = ("light", {"room": "Küche", "on": True})
ARGS = '{"room": "Küche", "on": true}'
CALL = f'{{"name": "light", "arguments": {ARGS}}}'
REVERSED = f'{{"arguments": {ARGS}, "name": "light"}}'
LLAMA = CALL.replace("arguments", "parameters")
HERMES = f"<tool_call>\n{CALL}\n</tool_call>"
XML = (
    "<tool_call>\n<function=light>\n<parameter=room>\nKüche\n</parameter>\n"
    "<parameter=on>\ntrue\n</parameter>\n</function>\n</tool_call>"
)
NEXT = "<|end|><|start|>assistant"
ANALYSIS = f"<|channel|>analysis<|message|>Hm.{NEXT}"
HARMONY = f"<|channel|>commentary to=functions.light <|constrain|>json<|message|>{ARGS}"
PYTHON = "light(room='Küche', on=True)"
GEMMA = '<|tool_call>call:light{on:true,room:<|"|>Küche<|"|>}<tool_call|>'
PARAMS = (
    '<function name="light"><param name="room">Küche</param>'
    '<param name="on">True</param></function>'
)
DOCUMENTED = [
    ("minicpm", f"{PARAMS}\n{PARAMS}"),
    ("minicpm", f"<think>\nHm.\n{PARAMS}"),
    ("minicpm", f"<think>\nHm.\n</think>\n\n{PARAMS}"),
    ("minicpm-plain", f"<think>\nHm.\n</think>\n\n{PARAMS}{PARAMS}"),
    ("qwen3.5", f"Hm.\n</think>\n\n{XML}\n{XML}"),
    ("qwen3.5", f"Hm.\n{XML}\n{XML}"),
    ("qwen4", f"Hm.\n</think>\n\n{XML}\n{XML}"),
    ("qwen", f"<think>\nHm.\n{HERMES}"),
    ("plain-markers", f"<think>Hm.{HERMES}"),
    ("lfm", f"<think>Hm.<|tool_call_start|>[{PYTHON}]<|tool_call_end|>"),
    ("gemma", f"<|channel>thought\nHm.{GEMMA}"),
    ("lfm", f"<|tool_call_start|>[{PYTHON}, {PYTHON}]<|tool_call_end|>"),
    ("gemma", GEMMA * 2),
    ("gemma", f"<|channel>thought\nHm.\n<channel|>{GEMMA}"),
    ("granite", f"<|tool_call|>[{CALL}]"),
    ("granite", f"<|tool_call|>[{CALL}, {CALL}]"),
    ("smollm2", HERMES),
    ("qwen", f"{HERMES}\n{HERMES}"),
    ("qwen", f"<think>\nHm.\n</think>\n\n{HERMES}"),
    ("qwen-thinking", f"Hm.\n</think>\n\n{HERMES}"),
    ("qwen-coder", f"{XML}\n{XML}"),
    ("plain-markers", f"<think>Hm.</think>\n{HERMES}"),
    ("mistral", f"[TOOL_CALLS][{CALL}, {CALL}]"),
    (
        "mistral-named",
        f"[THINK]Hm.[/THINK][TOOL_CALLS]light[ARGS]{ARGS}"
        f"[TOOL_CALLS]light[CALL_ID]a1b2c3d4e[ARGS]{ARGS}",
    ),
    ("mistral", f'[TOOL_CALLS][{CALL[:-1]}, "id": "a1b2c3d4e"}}]'),
    ("llama", LLAMA),
    ("llama", f"<|python_tag|>{LLAMA}"),
    ("llama", '{"type": "function", ' + LLAMA[1:]),
    ("gpt-oss", ANALYSIS + HARMONY),
    ("gpt-oss", HARMONY.replace(ARGS, ARGS.replace(" ", ""))),
    ("gpt-oss", f" to=functions.light<|channel|>commentary json<|message|>{ARGS}"),
    ("gpt-oss", f"{ANALYSIS} to=functions.light<|channel|>commentary<|message|>{ARGS}"),
]
BARE_XML = XML.removeprefix("<tool_call>\n").removesuffix("\n</tool_call>")
BARE_GEMMA = GEMMA.removeprefix("<|tool_call>").removesuffix("<tool_call|>")
UNMARKED = [
    ("lfm", f"[{PYTHON}]"),
    ("lfm", f"<think>Hm.</think>\n[{PYTHON}, {PYTHON}]<|tool_call_end|>"),
    ("lfm", f"<think>Hm.</think>\n{XML}\n{XML}"),
    ("lfm", BARE_XML),
    ("gemma", BARE_GEMMA),
    ("gemma", f"<|channel>thought\nHm.<channel|>{BARE_GEMMA}\n{BARE_GEMMA}<tool_call|>{GEMMA}"),
    ("qwen4", f"Hm.\n</think>\n\n{BARE_XML}\n{XML}"),
    ("mistral-named", f"light[ARGS]{ARGS}[TOOL_CALLS]light[ARGS]{ARGS}"),
]
WRITTEN = [
    *UNMARKED,
    *DOCUMENTED,
    ("minicpm", "Sure.\n" + PARAMS.replace("><", ">\n  <").replace("True", "true")),
    ("lfm", 'Sure.<|tool_call_start|>[light(on=true,room="Küche")]<|tool_call_end|>'),
    ("granite3.3", f"<think>Hm.</think><response>Sure.</response><tool_call>[{CALL}]"),
    ("granite3.3", f"<think>Hm.</think><response>Sure.<tool_call>[{CALL}]"),
    ("gemma", f"<|channel>thought\n<channel|>Sure.{GEMMA}"),
    ("granite", f"<tool_call>[{CALL}]"),
    ("granite", f"Sure. <function_call> {CALL}"),
    ("granite", f"<tool_call>{CALL}</tool_call>\n"),
    ("granite", f"[{REVERSED}, {CALL}]"),
    ("granite", f'```json\n{{\n  "name": "light",\n  "arguments": {ARGS}\n}}\n```'),
    ("qwen", f"<think>\nHm.\n</think>\n\nSure.\n{HERMES}"),
    ("qwen", f"<think>\nHm.\n</think>\n\n{CALL}"),
    ("qwen4", f"Hm.\n</think>\n\nSure.\n\n{XML}"),
    ("qwen-coder", "Sure.\n\n" + XML.removeprefix("<tool_call>\n")),
    ("gpt-oss", f"{ANALYSIS}<|channel|>commentary<|message|>Sure.{NEXT}{HARMONY}"),
]


@pytest.mark.parametrize(("name", "output"), WRITTEN)
def test_calls_are_allowed_and_parsed_as_models_write_them(family, name: str, output: str) -> None:
    others = (REQUIRED, replace(ASK, form=ANY_JSON)) if (name, output) in DOCUMENTED else ()
    for ask in ASK, *others:
        rest = output.removeprefix("<|tool_call|>[") if ask is REQUIRED else output  # in the prompt
        heard = scripted(family(name), ask, rest)
        assert (heard.calls, heard.reason) == ([LIGHT] * output.count("Küche"), "tool_calls")
        assert heard.text == ("Sure." if "Sure." in output else "")
        assert heard.reasoning == ("Hm." if "Hm." in output else "")


@pytest.mark.parametrize(("name", "output"), WRITTEN)
def test_no_spelling_of_a_call_escapes_its_schema(family, name: str, output: str) -> None:
    for right, wrong in ("True" if "True" in output else "true", "1"), ("room", "place"):
        with pytest.raises(Forbidden):
            scripted(family(name), ASK, output.replace(right, wrong))


@pytest.mark.parametrize(
    "call",
    [
        f'{{"arguments": {ARGS}}}',
        REVERSED.replace("light", "light.dim"),
        CALL.replace("light", "unknown"),
        CALL.replace(', "on": true', ""),
        CALL.replace("true", 'true, "on": false'),
    ],
)
def test_a_call_needs_a_fitting_name_and_each_required_argument_once(family, call: str) -> None:
    with pytest.raises(Forbidden):
        scripted(family("granite"), ASK, f"<tool_call>[{call}]")
    if "unknown" not in call:  # without a marker, that is ordinary JSON
        with pytest.raises(Forbidden):
            scripted(family("granite"), ASK, call)


def test_hundreds_of_tools_can_be_offered(family) -> None:
    ask = replace(ASK, tools=(*TOOLS, *(Tool(name=f"tool_{n}") for n in range(600))))
    heard = scripted(family("granite"), ask, f"<tool_call>[{CALL}]", Context(1 << 17, "", ""))
    assert heard.calls == [LIGHT]


def test_with_many_tools_lfms_grammar_has_only_its_own_notation(family) -> None:
    def tool(n: int) -> Tool:
        fields = {f"p{n}_{at}": {"type": "string"} for at in range(10)}
        return Tool(name=f"tool_{n}", parameters={"type": "object", "properties": fields})

    ask = replace(ASK, tools=(*TOOLS, *map(tool, range(50))))
    for output, calls in (f"[{PYTHON}]", [LIGHT]), (BARE_XML, []):
        assert scripted(family("lfm"), ask, output, Context(1 << 20, "", "")).calls == calls


@pytest.mark.parametrize(("name", "output"), dict(WRITTEN).items())
def test_a_shortened_answer_ends_with_length_and_has_no_call(
    family, name: str, output: str
) -> None:
    text = family(name)
    needed = len(text.tokens(output))
    for allowed in range(needed - 1, 1, -7):
        heard = scripted(text, replace(ASK, max_tokens=allowed), output)
        assert (heard.calls, heard.reason) == ([], "length"), allowed
        assert "light" not in heard.text
    assert scripted(text, replace(ASK, max_tokens=needed + 1), output).reason == "tool_calls"


def test_the_context_and_the_repetition_guard_cut_like_max_tokens(family) -> None:
    text, output = family("granite"), f"<|tool_call|>[{CALL}]"
    done = scripted(text, ASK, output).done
    total = done["prompt_tokens"] + done["completion_tokens"]
    assert scripted(text, ASK, output, Context(total, "", "")).calls == [LIGHT]
    cut = scripted(text, ASK, output, Context(total - 1, "", ""))
    looping = scripted(text, ASK, output.replace("Küche", "a b " * 600))
    for heard in cut, looping:
        assert (heard.text, heard.calls, heard.reason) == ("", [], "length")
        assert heard.done["incomplete_call"]


def test_stop_strings_end_text_but_never_a_call(family) -> None:
    text, ask = family("qwen"), replace(ASK, stop=("Küche", "}"))
    assert scripted(text, ask, HERMES).calls == [LIGHT]
    heard = scripted(text, ask, f"In der Küche {HERMES}")
    assert (heard.text, heard.calls, heard.reason) == ("In der ", [], "stop")
    assert heard.done["stop_sequence"] == "Küche"


def test_json_is_untouched_if_it_fits_and_ends_with_length_if_not(family) -> None:
    text, ask = family("granite"), replace(ASK, tools=(), form=ANY_JSON)
    output = '{"days": ["Monday", "Tuesday", "Wednesday", "Thursday"]}'
    needed = len(text.tokens(output))
    heard = scripted(text, replace(ask, max_tokens=needed), output)
    assert (heard.text, heard.reason) == (output, "stop")
    for short in replace(ask, max_tokens=needed - 1), replace(ask, stop=("Thu",)):
        heard = scripted(text, short, output)
        assert (output.startswith(heard.text), heard.reason) == (True, "length")


@pytest.mark.parametrize("name", ["granite", "qwen", "qwen-coder", "llama", "lfm", "gemma"])
@pytest.mark.parametrize(
    "output", ["", "a < b <tool", '{"name": "light", "watts": 5}', "```json\n[1]\n```", "[{"]
)
def test_text_and_other_json_stay_content(family, name: str, output: str) -> None:
    heard = scripted(family(name), ASK, output)
    assert (heard.text, heard.calls, heard.reason) == (output, [], "stop")


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("lfm", "[light](https://example.org) and [lights(on)]"),
        ("lfm", "[unknown(on=True)]"),
        ("lfm", "[light"),
        ("lfm", f"Write [{PYTHON}]"),
        ("lfm", XML.replace("light", "unknown")),
        ("gemma", "call: light"),
        ("gemma", "call:unknown{on:true}"),
        ("gemma", "Write call:light{on:true}"),
        ("mistral-named", "light is on"),
    ],
)
def test_without_a_marker_only_a_leading_call_of_an_offered_tool_counts(
    family, name: str, output: str
) -> None:
    for ask in ASK, replace(ASK, stream=True):
        heard = scripted(family(name), ask, output)
        assert (heard.text, heard.calls, heard.reason) == (output, [], "stop")


@pytest.mark.parametrize(("name", "output"), UNMARKED)
def test_a_call_without_a_marker_is_never_streamed_as_text(family, name: str, output: str) -> None:
    text, ask = family(name), replace(ASK, stream=True, temperature=0, repetition_penalty=1)
    heard = scripted(text, ask, output)
    assert (heard.text, heard.calls) == ("", [LIGHT] * output.count("Küche"))
    assert check_cuts(text, ask, writing(text, output), every=30)[0] == ""


@pytest.mark.parametrize(
    ("name", "output"), [("gemma", "call:light.dim{level:3}"), ("lfm", "[light.dim(level=3)]")]
)
def test_an_unmarked_name_may_begin_with_that_of_another_tool(family, name, output) -> None:
    assert scripted(family(name), ASK, output).calls == [("light.dim", {"level": 3})]


@pytest.mark.parametrize("name", ["minicpm", "minicpm-plain"])
@pytest.mark.parametrize("tools", [TOOLS, ()])
def test_minicpms_tags_are_text_unless_they_begin_a_call(family, name: str, tools) -> None:
    said = '#include <functional> <function f> <param name="x">a</param></function> <function'
    heard = scripted(family(name), replace(ASK, tools=tools), f"<think>{said}</think>{said}")
    assert (heard.reasoning, heard.text, heard.calls) == (said, said, [])
    with pytest.raises(Forbidden):
        scripted(family(name), ASK, '<function name="unknown">')


def test_markers_in_reasoning_and_in_structured_output_are_data(family) -> None:
    ask = replace(ASK, form=ANY_JSON)
    heard = scripted(family("qwen"), ask, "<think>No <tool_call> here.</think>\n\n{}")
    assert (heard.reasoning, heard.text) == ("No <tool_call> here.", "{}")
    heard = scripted(family("qwen3.5"), ASK, f"In <tool_call>\n tags.\n{XML}")
    assert (heard.reasoning, heard.calls) == ("In <tool_call>\n tags.", [LIGHT])
    output = '{"arguments": "<tool_call>"}'
    assert scripted(family("granite"), ask, output).text == output
    final = f'{ANALYSIS}<|channel|>final <|constrain|>json<|message|>{{"a":1}}'
    assert scripted(family("gpt-oss"), ask, final).text == '{"a":1}'


def test_one_call_where_the_client_or_the_template_allows_no_more(family) -> None:
    assert scripted(family("llama"), ASK, f"{LLAMA} {LLAMA}").calls == [LIGHT]
    single = replace(ASK, parallel_calls=False)
    assert scripted(family("qwen"), single, f"{HERMES}\n{HERMES}").calls == [LIGHT]
    assert scripted(family("gemma"), single, GEMMA * 2).calls == [LIGHT]
    assert scripted(family("minicpm"), single, PARAMS * 2).calls == [LIGHT]
    with pytest.raises(Forbidden):
        scripted(family("lfm"), single, f"<|tool_call_start|>[{PYTHON}, {PYTHON}]")
    assert scripted(family("smollm2"), REQUIRED, f"{HERMES}\n{HERMES}").calls == [LIGHT]


@pytest.mark.parametrize(
    "name", sorted({*NAMES} - {"qwen-coder", "qwen3.5", "qwen4", "minicpm-plain"})
)
@pytest.mark.parametrize("seed", range(sized(2, 3)))
def test_whatever_the_mask_allows_is_parsed_as_valid_calls(family, name: str, seed: int) -> None:
    text, random = family(name), np.random.default_rng(seed)
    ask = replace(REQUIRED, effort="none", logit_bias=closing_bias(text, 3))
    vocab = text.manifest.shape.vocab
    heard = generated(text, ask, lambda by: by.choose(random.standard_normal(vocab, np.float32)))
    assert heard.reason == "tool_calls"
    for tool, arguments in heard.calls:
        validate(arguments, SCHEMAS[tool])


def test_within_qwen4s_text_only_its_own_token_begins_a_call(family) -> None:
    text, bare = family("qwen4"), XML.removeprefix("<tool_call>\n").removesuffix("</tool_call>")
    spelled = [*text.tokens("<tool"), *text.tokens(f"_call>\n{bare}")]
    heard = scripted(text, ASK, [*text.tokens(f"{XML}</think>See {bare}"), *spelled])
    assert (heard.reasoning, heard.calls, heard.reason) == (XML, [], "stop")
    assert heard.text == f"See {bare}<tool_call>\n{bare}"
    heard = scripted(text, replace(ASK, effort="none"), [*spelled, *text.tokens(XML)])
    assert (heard.reasoning, heard.calls) == ("", [LIGHT])
    assert heard.text == f"<tool_call>\n{bare}".rstrip()


def test_templates_tell_whether_a_model_can_think(family) -> None:
    thinks = [can_think(family(name).written) for name in ("qwen", "gpt-oss", "granite", "llama")]
    assert thinks == [True, True, False, False]


def test_gemmas_reasoning_is_read_without_a_grammar_too(family) -> None:
    output = "<|channel>thought\nthought it over\n<channel|>Yes."
    heard = scripted(family("gemma"), replace(ASK, tools=()), output)
    assert (heard.reasoning, heard.text) == ("thought it over", "Yes.")


def test_lfms_answer_ends_with_its_calls(family) -> None:
    heard = scripted(family("lfm"), ASK, f"<|tool_call_start|>[{PYTHON}]<|tool_call_end|>Checking.")
    assert (heard.text, heard.calls) == ("", [LIGHT])


def test_reasoning_is_allowed_where_the_prompt_has_not_closed_it(family) -> None:
    """LFM2.5's template names only the closing marker; Gemma's closes nothing after a result."""
    output = f"<think>Hm.</think><|tool_call_start|>[{PYTHON}]<|tool_call_end|>"
    ask, thought = replace(ASK, effort="none"), "<|channel>thought\n<channel|>Done."
    assert scripted(family("lfm"), ask, output).calls == [LIGHT]
    heard = scripted(family("lfm"), replace(ask, tools=(), form=ANY_JSON), "<think>Hm.</think>{}")
    assert (heard.reasoning, heard.text) == ("Hm.", "{}")
    with pytest.raises(Forbidden):
        scripted(family("gemma"), ask, thought)
    calling = Message(role="assistant", content="", calls=(Call(id="1", name="f", arguments={}),))
    result = Message(role="tool", content="ok", call_id="1", name="f")
    ask = replace(ask, messages=(*ask.messages, calling, result))
    assert scripted(family("gemma"), ask, thought).text == "Done."


@pytest.mark.parametrize(("name", "output"), WRITTEN)
def test_tool_choice_none_forbids_every_spelling_of_a_call(family, name: str, output: str) -> None:
    with pytest.raises(Forbidden):
        scripted(family(name), replace(ASK, tool_choice="none"), output)


@pytest.mark.parametrize(
    ("name", "thought"),
    [
        ("qwen", "<think>Hm.</think>"),
        ("qwen3.5", "Hm.</think>"),
        ("plain-markers", "<think>Hm.</think>"),
        ("gemma", "<|channel>thought\nHm.<channel|>"),
        ("gpt-oss", f"{ANALYSIS}<|channel|>final<|message|>"),
    ],
)
def test_tool_choice_none_allows_reasoning_and_text(family, name: str, thought: str) -> None:
    ask, said = replace(ASK, tool_choice="none"), 'Use <b>, [x] and {"name": "light"}.'
    heard = scripted(family(name), ask, thought + said)
    assert (heard.reasoning, heard.text, heard.reason) == ("Hm.", said, "stop")
    assert scripted(family(name), replace(ask, form=ANY_JSON), thought + "{}").text == "{}"


def test_gpt_oss_cannot_call_its_built_in_tools(family) -> None:
    text, ask = family("gpt-oss"), replace(ASK, tools=())
    for header in "analysis to=browser.search", "commentary to=python", "commentary?":
        with pytest.raises(Forbidden):
            scripted(text, ask, f"{ANALYSIS}<|channel|>{header}<|message|>{{}}")
    assert scripted(text, ask, f"{ANALYSIS}<|channel|>final<|message|>Yes.").text == "Yes."


@pytest.mark.parametrize("tools", [TOOLS, ()])
def test_gemmas_later_thoughts_are_reasoning(family, tools) -> None:
    text, ask = family("gemma"), replace(ASK, tools=tools)
    output = "Yes, <|channel>thought\nHm.<channel|>it<channel|> is.<|channel>thought\n<channel|>"
    heard = scripted(text, ask, output + (GEMMA if tools else ""))
    assert (heard.reasoning, heard.text, len(heard.calls)) == ("Hm.", "Yes, it is.", bool(tools))
    spelled = [*text.tokens("A <chan"), *text.tokens("nel|>.")]
    assert scripted(text, ask, spelled).text == "A <channel|>."
