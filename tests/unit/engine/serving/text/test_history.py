"""Nothing a client sends is lost on its way into the prompt, whatever the template supports."""

import json
from copy import copy

import pytest
from msgspec.structs import replace

from coeld.engine.serving.text.prompts import prompt_for, prompt_of
from coeld.engine.serving.text.tokenizer import Context, ModelText
from coeld.errors import BadRequest, ContextTooLong
from coeld.store.chat_template import compile_template
from coeld.wire.requests import Call, GenerationRequest, Message, OutputFormat, Tool
from tests.harness.chat_models import ALL_CALLS, CONTEXT, NAMES, scripted, turns

SCHEMA = {"type": "object", "properties": {"n": {"type": "integer", "enum": [1, 2], "default": 2}}}
ADD = Tool(name="add", description="adds", parameters=SCHEMA)


def user(content: str) -> Message:
    return Message(role="user", content=content)


def system(content: str) -> Message:
    return Message(role="system", content=content)


def assistant(content: str, *numbers: int, reasoning: str = "") -> Message:
    calls = tuple(Call(id=f"c{n}", name="add", arguments={"n": n}) for n in numbers)
    return Message(role="assistant", content=content, calls=calls, reasoning=reasoning)


def result(number: int) -> Message:
    return Message(role="tool", content=f"sum {number}", call_id=f"c{number}", name="add")


def with_template(text: ModelText, source: str) -> ModelText:
    changed = copy(text)
    changed.template = compile_template(source)
    return changed


@pytest.mark.parametrize("name", NAMES)
def test_every_call_and_result_is_in_the_prompt(family, name: str) -> None:
    calling = assistant("Let me see.", 7101, 7102, reasoning="Hm.")
    messages = user("Add."), calling, result(7102), result(7101)
    prompt = prompt_of(family(name), GenerationRequest(messages=messages, tools=(ADD,)))
    for number in "7101", "7102":
        assert prompt.count(number) == 2
        assert prompt.index(number) < prompt.index(f"sum {number}")


@pytest.mark.parametrize("name", NAMES)
def test_every_system_message_and_a_result_without_its_call_are_kept(family, name: str) -> None:
    messages = system("s-1"), system("s-2"), result(5), assistant("a-1"), system("s-3"), user("u-1")
    prompt = prompt_of(family(name), GenerationRequest(messages=messages, tools=(ADD,)))
    assert [prompt.count(one.content) for one in messages] == [1] * len(messages)
    assert prompt.index("a-1") < prompt.index("s-3")


@pytest.mark.parametrize("name", NAMES)
def test_documents_are_in_the_prompt_once(family, name: str) -> None:
    ask, documents = (
        GenerationRequest(messages=(user("Code?"),)),
        ({"text": "code 5150"}, {"body": "pin 6262"}),
    )
    prompt = prompt_of(family(name), replace(ask, documents=documents))
    assert prompt.count("5150") == prompt.count("6262") == 1
    assert prompt_of(family(name), replace(ask, template={"documents": [*documents]})) == prompt
    with pytest.raises(BadRequest, match="documents must be a list"):
        prompt_of(family(name), replace(ask, template={"documents": "text"}))


def test_text_before_a_call_stays_before_its_result(family) -> None:
    messages = user("Add."), assistant("Let me see.", 1), result(1)
    prompt = prompt_of(family("gemma"), GenerationRequest(messages=messages, tools=(ADD,)))
    assert prompt.index("Let me see.") < prompt.index("<|tool_call>") < prompt.index("sum 1")


def test_text_before_a_call_moves_to_the_answer_if_the_template_omits_it(family) -> None:
    source = turns(ALL_CALLS).replace("m.content", "m.content if not m.tool_calls")
    text = with_template(family("llama"), source)
    calling = user("Add."), assistant("Wait.", 1), result(1)
    done = scripted(text, GenerationRequest(messages=calling), "3").done
    assert done["ignored_fields"] == ("messages[].content",)
    for answer, shown in ((assistant("3"),), "Wait.\n\n3"), ((), "Wait."):
        ask = GenerationRequest(messages=(*calling, *answer, user("Go on.")))
        assert f"sum 1<assistant>{shown}<user>" in prompt_of(text, ask)
        assert scripted(text, ask, "4").done["ignored_fields"] == ()


def test_messages_are_joined_where_roles_must_alternate(family) -> None:
    check = "{{ raise_exception('no') if loop.previtem and loop.previtem.role == m.role }}"
    ask = GenerationRequest(messages=(*map(user, "ab"), *map(assistant, "cd"), user("e")))
    prompt = prompt_of(with_template(family("mistral"), turns(check)), ask)
    assert prompt == "<user>a\n\nb<assistant>c\n\nd<user>e<assistant>"


def test_a_template_that_prints_only_the_last_system_message_gets_all(family) -> None:
    source = "{{ (messages | selectattr('role', 'eq', 'system') | list | last).content }}"
    ask = GenerationRequest(messages=(system("a"), system("b"), user("c")))
    assert prompt_of(with_template(family("qwen"), source), ask) == "a\n\nb"


def test_a_tool_round_needs_no_user_message(family) -> None:
    messages = system("Add."), assistant("", 1), result(1)
    assert "sum 1" in prompt_of(
        family("qwen3.5"), GenerationRequest(messages=messages, tools=(ADD,))
    )


def test_a_user_may_speak_after_a_result_where_roles_must_alternate(family) -> None:
    check = (
        "{{ raise_exception('no') if m.role == 'user' and (loop.previtem or m).role == 'tool' }}"
    )
    text = with_template(family("mistral"), turns(ALL_CALLS + check))
    messages = user("Add."), assistant("", 1), result(1), user("Stop.")
    assert "sum 1<assistant> <user>Stop." in prompt_of(
        text, GenerationRequest(messages=messages, tools=(ADD,))
    )


def test_earlier_calls_are_shown_to_lfm_as_it_writes_them(family) -> None:
    call = Call(id="c1", name="add", arguments={"n": [1, None], "note": 'a "b"\n', "all": True})
    messages = user("Add."), replace(assistant(""), calls=(call,)), result(1)
    ask = GenerationRequest(
        messages=messages, tools=(Tool(name="add", parameters={"type": "object"}),)
    )
    written = prompt_of(family("lfm"), ask).split("<assistant>")[1].partition("<tool>")[0]
    assert scripted(family("lfm"), ask, written).calls == [("add", call.arguments)]


def test_a_template_without_a_system_role_gets_the_text_from_the_user(family) -> None:
    text = with_template(family("qwen"), turns("{{ raise_exception('no') if m.role == 'system' }}"))
    prompt = prompt_of(text, GenerationRequest(messages=(system("Be kind."), user("Hi"))))
    assert prompt == "<user>Be kind.\n\nHi<assistant>"


HISTORY = system("Be kind."), user("1 + 2?"), assistant("", 1), result(1)


def test_granite_sees_its_calls_in_its_own_format(family) -> None:
    call = '<|end_of_role|><|tool_call|>[{"name": "add", "arguments": {"n": 1}}]<|end_of_text|>'
    assert call in prompt_of(family("granite"), GenerationRequest(messages=HISTORY, tools=(ADD,)))


def test_a_template_that_knows_no_tools_is_told_in_words(family) -> None:
    ask = GenerationRequest(messages=HISTORY, tools=(ADD,))
    prompt = prompt_of(family("smollm2"), ask)
    assert "system\nBe kind.\n\nYou can call these tools:\n" in prompt
    assert '"description": "adds"' in prompt
    assert 'assistant\n<tool_call>\n{"name": "add", "arguments": {"n": 1}}\n</tool_call>' in prompt
    assert "user\n<tool_response>\nsum 1\n</tool_response>" in prompt
    assert "adds" in prompt_of(family("smollm2"), replace(ask, tool_choice="none"))


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [("{{ c.function.arguments.n + 1 }}", "2"), ("{{ '' + c.function.arguments }}", '{"n": 1}')],
)
def test_templates_get_arguments_as_they_want_them(family, arguments: str, shown: str) -> None:
    calls = "{% for c in m.tool_calls or [] %}[{{ c.id }} {{ c.function.name }} " + arguments
    source = turns(calls + "]{% endfor %}{{ ' to ' + m.tool_call_id if m.tool_call_id }}")
    prompt = prompt_of(with_template(family("qwen"), source), GenerationRequest(messages=HISTORY))
    ident = prompt.partition("[")[2].partition(" ")[0]
    assert len(ident) == 9, "Mistral wants nine letters"
    assert ident.isalnum()
    assert f"[{ident} add {shown}]<tool>sum 1 to {ident}" in prompt


def test_efforts_and_variables_reach_the_template(family) -> None:
    text = with_template(family("qwen"), "{{ [enable_thinking, reasoning_effort, mood] }}")
    ask = GenerationRequest(
        messages=(user("hi"),), effort="none", template={"mood": "good", "messages": 5}
    )
    assert prompt_of(text, ask) == "[False, 'low', 'good']"
    ask = replace(ask, effort="high", template={"enable_thinking": False, "mood": 1})
    assert prompt_of(text, ask) == "[False, 'high', 1]"
    with pytest.raises(BadRequest, match="refuses"):
        prompt_of(with_template(text, "{{ nothing.at.all }}"), ask)


@pytest.mark.parametrize(
    ("named", "levels"),
    [
        ("'medium'", "low low low medium high high high"),
        ("'xhigh', 'medium', 'low'", "low low low medium xhigh xhigh xhigh"),
        ('"off", "low", "high", "xhigh"', "off low low high high xhigh xhigh"),
    ],
    ids=["gpt-oss", "Qwen3.8", "Qwen4"],
)
def test_each_effort_becomes_a_level_that_the_template_has(family, named, levels) -> None:
    source = "{{ reasoning_effort if [" + named + "] }}"
    text = with_template(family("qwen"), source)
    text.written = source
    efforts = "none", "minimal", "low", "medium", "high", "xhigh", "max"
    asks = (GenerationRequest(messages=(user("hi"),), effort=effort) for effort in efforts)
    assert [prompt_of(text, ask) for ask in asks] == levels.split()


@pytest.mark.parametrize(("effort", "thinks"), [("high", False), ("none", True), (None, False)])
def test_qwen4_gets_no_level_that_contradicts_the_requests_variable(family, effort, thinks) -> None:
    variables = {"enable_thinking": thinks}
    ask = GenerationRequest(messages=(user("hi"),), effort=effort, template=variables)
    assert prompt_of(family("qwen4"), ask).endswith("<think>\n" if thinks else "</think>")


@pytest.mark.parametrize("name", NAMES)
def test_a_final_assistant_message_is_continued(family, name: str) -> None:
    messages = system("Be kind."), user("Capital?"), assistant("It is")
    ask = GenerationRequest(messages=messages, tools=(ADD,), continue_final=True)
    prompt = prompt_of(family(name), ask)
    assert prompt.endswith("It is")
    assert "Be kind." in prompt
    assert scripted(family(name), ask, " Bern.").text == " Bern."
    with pytest.raises(BadRequest, match="cannot be continued"):
        scripted(family(name), replace(ask, form=OutputFormat(kind="json_schema", value={})), "{}")


SMALL = Context(1024, "", "")


def test_truncation_drops_the_oldest_turns_and_rarely_moves_the_cut(family) -> None:
    text, messages, dropped = family("smollm2"), [system("Be kind.")], []
    for turn in range(80):
        messages.append(user(f"Question {turn}?"))
        prompt = prompt_for(text, GenerationRequest(messages=(*messages,), truncate=True), SMALL)
        kept = messages[0], *messages[1 + prompt.dropped_messages :]
        assert kept[1].role == "user"
        assert prompt.source == prompt_of(text, GenerationRequest(messages=kept))
        assert 700 * bool(prompt.dropped_messages) < len(prompt.tokens) <= 896
        dropped.append(prompt.dropped_messages)
        messages.append(assistant(f"Answer {turn}."))
    assert 1 < len(set(dropped)) < sum(map(bool, dropped)) / 3
    with pytest.raises(ContextTooLong):
        prompt_for(text, GenerationRequest(messages=(*messages,)), SMALL)


def test_truncating_ahead_leaves_room_for_answers_and_keeps_the_prefix_for_turns(family) -> None:
    text, messages, cuts = family("smollm2"), [], 0
    ask = GenerationRequest(truncate=True, truncate_ahead=True)
    for turn in range(40):
        messages.append(user(f"Question {turn}?"))
        prompt = prompt_for(text, replace(ask, messages=(*messages,)), SMALL)
        assert len(prompt.tokens) <= (384 if prompt.dropped_messages else 768)
        cuts += prompt.dropped_messages > 0
        messages = [*messages[prompt.dropped_messages :], assistant("word " * 60)]
    assert 0 < cuts <= 6
    long_turn = user("word " * 650), assistant("Read."), user("And?")
    prompt = prompt_for(text, replace(ask, messages=(*messages, *long_turn)), SMALL)
    assert prompt.dropped_messages == len(messages)


@pytest.mark.parametrize("turns", [5, 9])
def test_an_interrupted_answer_keeps_the_prompt_that_it_began_with(family, turns) -> None:
    text, talk = family("smollm2"), (user("word " * 60), assistant("word " * 60)) * turns
    ask = GenerationRequest(messages=(*talk, user("On.")), truncate=True, truncate_ahead=True)
    first = prompt_for(text, ask, SMALL)
    assert bool(first.dropped_messages) == (turns == 9)

    def continued(words: int):
        messages = (*ask.messages, assistant("word " * words))
        return prompt_for(text, replace(ask, messages=messages, continue_final=True), SMALL)

    assert continued(250).tokens[: len(first.tokens)] == first.tokens
    assert continued(250).dropped_messages == first.dropped_messages
    assert continued(800).dropped_messages > first.dropped_messages, "both do not fit"


def test_a_clients_own_limit_drops_old_turns_or_refuses_and_may_end_the_answer(family) -> None:
    text, talk = (
        family("smollm2"),
        [one for n in range(30) for one in (user("Hi"), assistant("Yo"))],
    )
    ask = GenerationRequest(messages=(*talk, user("Count.")), context_tokens=128, truncate=True)
    assert len(prompt_for(text, ask, SMALL).tokens) <= 128
    assert len(prompt_for(text, replace(ask, shift=False), SMALL).tokens) <= 112
    with pytest.raises(ContextTooLong, match="128 tokens, which the request sets"):
        prompt_for(text, replace(ask, truncate=False), SMALL)
    assert len(prompt_for(text, replace(ask, messages=(user("word " * 200),)), SMALL).tokens) > 200
    counted = " ".join(map(str, range(60)))
    assert scripted(text, ask, counted, SMALL).text == counted
    assert scripted(text, replace(ask, shift=False), counted, SMALL).reason == "length"


@pytest.mark.parametrize("fields", [{}, {"truncate_ahead": True}, {"context": (1, 2)}])
def test_a_chat_that_fits_the_clients_limit_is_read_whole(family, fields: dict) -> None:
    text, talk = family("smollm2"), (user("word " * 200), assistant("Noted."), user("And?"))
    ask = GenerationRequest(messages=talk, truncate=True, **fields)
    whole = prompt_for(text, ask, SMALL).tokens
    ask = replace(ask, context_tokens=len(whole))
    assert prompt_for(text, ask, SMALL).tokens == whole
    assert prompt_for(text, replace(ask, context_tokens=len(whole) - 1), SMALL).dropped_messages
    assert prompt_for(text, replace(ask, shift=False), SMALL).dropped_messages
    assert prompt_for(text, ask, Context(len(whole) + 1, "", "")).dropped_messages


def test_an_interrupted_answer_continues_past_the_clients_limit(family) -> None:
    talk = user("word " * 80), assistant("Noted."), user("And?"), assistant("word " * 80)
    ask = GenerationRequest(messages=talk, truncate=True, continue_final=True, context_tokens=160)
    prompt = prompt_for(family("smollm2"), ask, SMALL)
    assert (len(prompt.tokens) > 160, prompt.dropped_messages) == (True, 0)


def test_truncation_keeps_the_question_of_a_long_tool_loop(family) -> None:
    rounds = [one for n in range(100, 160) for one in (assistant("", n), result(n))]
    ask = GenerationRequest(messages=(user("Add them all."), *rounds), truncate=True)
    prompt = prompt_for(family("granite"), ask, SMALL)
    assert "Add them all." in prompt.source
    assert "sum 159" in prompt.source
    assert {prompt.source.count(str(n)) for n in range(100, 160)} == {0, 2}
    with pytest.raises(ContextTooLong):
        prompt_for(family("granite"), replace(ask, messages=(user("word " * 2000),)), SMALL)


@pytest.mark.parametrize("name", ["granite", "smollm2"])
def test_continuing_from_a_context_equals_sending_the_conversation(family, name: str) -> None:
    text, first = family(name), (system("Be kind."), user("My dog is Rex."))
    context = scripted(text, GenerationRequest(messages=first, context=()), "Noted.").done[
        "context"
    ]
    ask = GenerationRequest(messages=(first[0], user("Its name?")), context=(*context,))
    whole = GenerationRequest(messages=(*first, assistant("Noted."), user("Its name?")))
    assert prompt_for(text, ask, CONTEXT).tokens == prompt_for(text, whole, CONTEXT).tokens
    with pytest.raises(BadRequest, match="context: this model's token ids"):
        prompt_for(text, replace(ask, context=(10**7,)), CONTEXT)


def test_a_context_that_outgrows_the_window_loses_its_oldest_turns(family) -> None:
    text, done = family("smollm2"), {"context": ()}
    for turn in range(12):
        messages = system("Be kind."), user(f"Question {turn}?")
        ask = GenerationRequest(messages=messages, context=(*done["context"],), truncate=True)
        done = scripted(text, ask, "Yes.", Context(128, "", "")).done
    kept = text.decode(done["context"])
    assert kept.startswith("<|im_start|>system\nBe kind.<|im_end|>\n<|im_start|>user\n")
    assert ("Question 0?" in kept, "Question 10?" in kept) == (False, True)
    assert done["dropped_messages"] == 2


PROPERTIES = (
    "{% for t in tools %}{% for name, p in t.function.parameters.properties.items() %}"
    "{{ [name, p.type, p.enum, p.nullable, p.description] | select | join(' ') }};"
    "{% endfor %}{% endfor %}"
)
"""Like Gemma 4's template, it prints only some keywords of a schema."""


def with_schema(**schema: object) -> GenerationRequest:
    return GenerationRequest(messages=(user("hi"),), tools=(Tool(name="f", parameters=schema),))


def test_references_and_unions_are_inlined_where_the_template_would_drop_them(family) -> None:
    room = {"$ref": "#/$defs/Room"}
    properties = {
        "a": room | {"description": "Where"},
        "b": {"anyOf": [room, {"type": "null"}]},
        "c": {"oneOf": [{"type": "integer"}, {"type": "boolean"}]},
        "d": {"$ref": "#"},
    }
    definitions = {"$defs": {"Room": {"type": "string", "enum": ["hall"]}}}
    ask = with_schema(type="object", properties=properties, **definitions)
    assert prompt_of(with_template(family("gemma"), PROPERTIES), ask).split(";") == [
        "a string ['hall'] Where",
        "b string ['hall'] True",
        "c integer|boolean oneOf: [{type: integer}, {type: boolean}]",
        "d object",
        "",
    ]
    assert json.dumps(ask.tools[0].parameters) in prompt_of(family("qwen"), ask)


def test_what_the_template_omits_goes_into_the_nearest_description(family) -> None:
    source = "{{ tools[0].function.description }};" + PROPERTIES
    properties = {
        "a": {"type": ["string", "null"], "const": "hall"},
        "b": {"type": "array", "description": "Codes", "items": {"pattern": r"\d+", "title": "T"}},
    }
    ask = with_schema(properties=properties, minProperties=1)
    assert prompt_of(with_template(family("gemma"), source), ask).split(";") == [
        "minProperties: 1",
        "a string ['hall']",
        r"b array Codes (items: {pattern: \d+})",
        "",
    ]


def test_a_description_cannot_become_a_control_token_by_losing_its_quotes(family) -> None:
    branches = [{"description": '<|tool"_call>'}, {"type": "integer"}]
    text = with_template(family("gemma"), PROPERTIES)
    prompt = prompt_for(text, with_schema(properties={"a": {"anyOf": branches}}), CONTEXT)
    assert text.control["<|tool_call>"] not in prompt.tokens


def test_inlining_does_not_multiply_a_schema(family) -> None:
    levels = {str(n): {"anyOf": [{"$ref": f"#/$defs/{n + 1}"}] * 2} for n in range(40)}
    ask = with_schema(properties={"a": {"$ref": "#/$defs/0"}}, **{"$defs": levels})
    assert len(prompt_of(with_template(family("gemma"), PROPERTIES), ask)) < 100_000
