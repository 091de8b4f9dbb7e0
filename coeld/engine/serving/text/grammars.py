"""Builds the grammar of an answer: a given form, calls of tools whose arguments fit their schemas,
or both beside free text. Pure.

It is written in llguidance's Lark, where <[5]> is the token 5 and @name another grammar. Whatever
coeld.engine.serving.text.output_parser takes for the start of a call must lead into the rules for
calls here.
"""

import json
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final

from coeld.engine.serving.text.argument_rules import JSON_OPTIONS, ArgumentRules, Lark
from coeld.engine.serving.text.calls import ARGUMENTS_FIRST, FENCE, SPACE, name_first, pattern_of
from coeld.engine.serving.text.dialects import (
    FUNCTION,
    FUNCTION_TAG,
    GEMMA_QUOTE,
    HARMONY,
    LLAMA,
    MESSAGE,
    MISTRAL,
    NAME,
    Expected,
)
from coeld.engine.serving.text.literal_rules import GemmaRules, PythonRules
from coeld.engine.serving.text.mentions import SENTENCE, MentionRules
from coeld.engine.serving.text.param_rules import ParamRules
from coeld.engine.serving.text.schemas import Schema
from coeld.engine.serving.text.strings import either, literal
from coeld.engine.serving.text.unmarked_calls import UnmarkedRules, unmarked_heads
from coeld.store.capabilities import CHANNEL
from coeld.wire.requests import OutputFormat

TEXT: Final = "/(?s:.*)/"
CALL_ID: Final = "[a-zA-Z0-9]{9}"
SPACED: Final = JSON_OPTIONS | {"item_separator": ", ", "key_separator": ": "}
"""Most models were trained to write JSON like this; gpt-oss omits the spaces."""
ANY_OBJECT: Final = {"type": "object"}
INDENTED: Final = JSON_OPTIONS | {
    "whitespace_pattern": r"[ \t\n]{1,24}",
    "item_separator": ",",
    "key_separator": ":",
}
"""This is for any object; coeld.engine.serving.text.one_line says why."""


def grammar_of(expected: Expected, marks: Mapping[str, int]) -> str:
    """`marks` has the token ids of the markers that text in a grammar does not match."""
    grammars = [{"name": "answer", "lark_grammar": _Rules(expected, marks).source()}]
    if form := expected.form:
        options = JSON_OPTIONS if expected.dialect is HARMONY else SPACED
        grammars.append(_form(form, INDENTED if form.value == ANY_OBJECT else options))
    return json.dumps({"grammars": grammars})


def _form(form: OutputFormat, options: Mapping[str, Any]) -> dict[str, Any]:
    if form.kind == "json_schema":
        return {"name": "form", "json_schema": form.value | {"x-guidance": options}}
    return {"name": "form", "lark_grammar": form.value}


class _Rules:
    """Writes the grammar."""

    def __init__(self, expected: Expected, marks: Mapping[str, int]) -> None:
        self._expected, self._dialect, self._marks = expected, expected.dialect, marks
        self._lark = Lark(one_line=expected.required)
        self._pad = "" if expected.required else "WS?"
        self._arguments = {tool.name: self._of_schema(tool.parameters) for tool in expected.tools}
        self._unmarked = UnmarkedRules(expected, self._lark, self._arguments, self._mark)
        self._mentions = MentionRules(expected, self._lark, marks, self._mark)

    def _of_schema(self, schema: Schema) -> str:
        match self._dialect.syntax:
            case "xml":
                return ArgumentRules(self._lark, schema).as_xml()
            case "python":
                return PythonRules(self._lark, schema).arguments()
            case "gemma":
                return GemmaRules(self._lark, schema, self._marks.get(GEMMA_QUOTE)).arguments()
            case "params":
                return ParamRules(self._lark, schema, self._marks).arguments()
        return ArgumentRules(self._lark, schema).as_json()

    def source(self) -> str:
        start = self._harmony() if self._dialect is HARMONY else self._plain()
        return "\n".join([*self._lark.lines, f"start: {start}"])

    def _plain(self) -> str:
        expected = self._expected
        if not expected.required and not expected.form:
            if not expected.tools:
                text = self._lark.rule(self._text_without_calls())
                return self._after_reasoning(text, text)
            answer, text = self._mentions.text_or_calls(self._calls, self._evident_calls)
            unmarked = self._unmarked.answers()
            if self._dialect.syntax == "json":
                unmarked.append(self._unmarked_json)
            return self._after_reasoning(either([answer, *unmarked]), text)
        if expected.required and self._dialect.forced_opening:
            return f"{self._json_call} {self._rest_of_list()}"
        answers = [] if expected.required else ["@form"]
        if expected.tools:
            openers = self._dialect.openers[: 1 if expected.required else None]
            answers += [f"{self._mark(opener)} {self._calls(opener)}" for opener in openers]
            if self._dialect is LLAMA:
                answers.append(self._json_call)
        return self._after_reasoning(either(answers))

    def _after_reasoning(self, answer: str, text: str = "") -> str:
        """Match the answer, after reasoning if there is any; or reasoning that a call ends. If the
        answer may be free text, `text` matches the rest of one that has begun."""
        if self._expected.thoughts is None:
            return answer
        begin, end = self._expected.thoughts
        answer, line_break = self._lark.rule(answer), "" if text else r"/\n{1,2}/?"
        body = self._mentions.reasoning(end, f"{line_break} {answer}", self._evident_calls)
        if not begin:
            return body
        if begin in self._marks or not text:
            return either([f"{self._mark(begin)} {body}", answer])
        spelled = self._lark.lazy(f"/{SPACE}/ {literal(begin)}")
        sentence = f"{self._lark.lazy(_regex(SENTENCE))} {text}"
        return either([f"{spelled} {either([body, sentence])}", answer])

    def _text_without_calls(self) -> str:
        """A model that is stopped in the middle of a marker writes the call with a wrong one. So
        where calls are JSON, the answer cannot even begin like one."""
        firsts, calls = unmarked_heads(self._dialect, self._expected.withheld), []
        if self._dialect.syntax == "json":
            spelled = (one[0] for one in self._dialect.openers if one not in self._marks)
            firsts += sorted({"{", "[", *spelled})
            heads = [head for tool in self._expected.withheld for head in name_first(tool)]
            calls.append(_regex(rf"{FENCE}(\[{SPACE})?{pattern_of([*heads, ARGUMENTS_FIRST])}"))
        firsts += self._dialect.openers
        calls.append(f"/{SPACE}/ {either(map(literal, firsts))}")
        return self._mentions.text_without_calls(calls)

    def _evident_calls(self, opener: str) -> str:
        """Match calls after an opener that may only be mentioned. The model enters this rule by
        itself, because free text may follow too."""
        match self._dialect.syntax:
            case "json":
                return self._unmarked_json
            case "xml":
                calls = f'{self._unmarked.first_after(opener)} "</function>" {self._after_call}'
            case "params":
                calls = self._param_calls(opener, self._unmarked.first_after(opener))
            case _:
                calls = self._unmarked.calls()
        return self._lark.rule(calls)

    @cached_property
    def _unmarked_json(self) -> str:
        single = f"{self._unmarked_call(FENCE)} {self._after_call}"
        first = self._unmarked_call(rf"{FENCE}\[{SPACE}")
        return self._lark.rule(either([single, f"{first} {self._rest_of_list()}"]))

    def _unmarked_call(self, before: str) -> str:
        def head(heads: Sequence[Sequence[str]]) -> str:
            return self._lark.lazy(_regex(before + pattern_of(heads)))

        calls = [
            f'{head(name_first(tool))} WS? {self._arguments[tool.name]} WS? "}}"'
            for tool in self._expected.tools
        ]
        return either([*calls, f"{head([ARGUMENTS_FIRST])} WS? {self._arguments_then_name()}"])

    def _calls(self, opener: str) -> str:
        """Match everything after the first marker. A model that is forced to call gets the
        documented form only: left a choice, it may start one that it does not know how to
        finish."""
        if self._dialect.syntax in ("python", "gemma"):
            return self._literal_calls(opener)
        if self._dialect.syntax == "params":
            return self._param_calls(opener)
        single = f"{self._call(opener)} {self._after_call}"
        if self._dialect.syntax != "json":
            return single
        listed = f'{self._pad} "[" {self._pad} {self._json_call} {self._rest_of_list()}'
        if self._expected.required:
            return listed if self._dialect.listed else single
        return either([single, listed])

    def _literal_calls(self, opener: str) -> str:
        """LFM2 has one list of calls, and the answer ends with it: the model would go on to
        announce them. Gemma marks each call."""
        call, close = self._name_then_arguments('""'), self._mark(self._dialect.closers[0])
        if self._dialect.syntax == "python":
            more = f'("," WS? {call})*' if self._expected.parallel else ""
            return f'{self._pad} "[" {call} {more} "]" {close}'
        more = f'({self._mark(opener)} "call:" {call} {close})*' if self._expected.parallel else ""
        return f'"call:" {call} {close} {more}'

    def _param_calls(self, opener: str, first: str = "") -> str:
        """`first` replaces the rule for the name and the arguments of the first call."""
        call, close = self._name_then_arguments(r'"\">" GAP?'), self._mark(self._dialect.closers[0])
        more = f"(GAP? {self._mark(opener)} {call} {close})* GAP?"
        return f"{first or call} {close} {more if self._expected.parallel else ''}"

    def _rest_of_list(self) -> str:
        more = f'("," WS? {self._json_call})*' if self._expected.parallel else ""
        return f'{more} WS? "]"'

    @cached_property
    def _after_call(self) -> str:
        spelled = map(literal, (*self._dialect.closers, "```"))
        closers = sorted({*map(self._mark, self._dialect.closers), *spelled})
        close = f"(GAP? {either(closers)})?"
        if not self._expected.parallel:
            return close if self._dialect.closers else ""
        another = either(f"{self._mark(one)} {self._call(one)}" for one in self._dialect.openers)
        return f"{close} (GAP? {another} {close})* GAP?"

    def _call(self, opener: str) -> str:
        if self._dialect.syntax == "json":
            return f"GAP? {self._json_call}"
        if self._dialect.syntax == "named":
            call_id = f"({self._mark('[CALL_ID]')} /{CALL_ID}/)?"
            return self._name_then_arguments(f"{call_id} {self._mark('[ARGS]')}")
        tag = "" if opener == FUNCTION else f"GAP? {literal(FUNCTION)}"
        function = self._name_then_arguments(r'">\n"')
        return f'{tag} {function} "</function>"'

    def _name_then_arguments(self, between: str) -> str:
        between = self._lark.rule(between)
        calls = (f"{literal(name)} {between} {rule}" for name, rule in self._arguments.items())
        return self._lark.rule(either(calls))

    @cached_property
    def _json_call(self) -> str:
        """The name comes first. Granite would often start with the arguments, but then picks the
        wrong tool more often, or names none."""
        typed = f'({_key("type")} {_string("function")} "," WS?)?' if self._dialect is LLAMA else ""
        return self._lark.rule(f'"{{" {self._pad} {typed} {_key("name")} {self._named()}')

    def _named(self) -> str:
        """Match a JSON call from the tool's name on."""
        keys = self._lark.rule(f'"," WS? {either(map(_key, ("arguments", "parameters")))}')
        calls = (f"{_string(name)} {keys} {rule}" for name, rule in self._arguments.items())
        call_id = f'("," WS? {_key("id")} /"{CALL_ID}"/)?' if self._dialect is MISTRAL else ""
        return self._lark.rule(f'{either(calls)} {call_id} WS? "}}"')

    def _arguments_then_name(self) -> str:
        """Only tools that accept the arguments can be named, and the name cannot be left out."""
        key = self._lark.rule(f'"," WS? {_key("name")}')
        calls = (f"{rule} {key} {_string(name)}" for name, rule in self._arguments.items())
        return self._lark.rule(f'{either(calls)} WS? "}}"')

    def _harmony(self) -> str:
        """Match reasoning, perhaps a preamble for the user, then the answer or a call."""
        expected, channel, message = self._expected, self._mark(CHANNEL), self._mark(MESSAGE)
        aside = f'{TEXT} {self._mark("<|end|>")} {self._mark("<|start|>")} "assistant"'
        body = f'((" " | " "? {self._mark("<|constrain|>")} " "?) "json")? {message}'
        answers = []
        if not expected.required:
            answers.append(f'{channel} "final" {body} {"@form" if expected.form else TEXT}')
        if expected.tools:
            to, where = '" to=functions."', f'{channel} ("commentary" | "analysis")'
            answers.append(f"{where} {to} {self._name_then_arguments(body)}")
            answers.append(f"{to} {self._name_then_arguments(f'{where} {body}')}")
        preamble = "" if expected.form else f'({channel} "commentary" {message} {aside})?'
        analysis = aside if expected.in_reasoning else f'({channel} "analysis" {message} {aside})?'
        return f"{analysis} {preamble} {either(answers)}"

    def _mark(self, mark: str) -> str:
        if mark == FUNCTION_TAG + NAME and FUNCTION_TAG in self._marks:
            return f"{self._mark(FUNCTION_TAG)} {self._lark.lazy(literal(NAME))}"
        return f"<[{self._marks[mark]}]>" if mark in self._marks else literal(mark)


def _regex(pattern: str) -> str:
    return "/{}/".format(pattern.replace("/", r"\/"))


def _string(text: str) -> str:
    """Matches `text` as a JSON string."""
    return literal(literal(text))


def _key(name: str) -> str:
    return f"{_string(name)} COLON"
