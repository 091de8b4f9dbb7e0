"""Draws tool calls, and writes them in each family's syntax, with or without a mistake."""

import json
import re
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any

import numpy as np

from tests.harness.chat_models import CollectedAnswer, Forbidden, generated
from tests.harness.chat_requests import INTEGER, STRING, object_of, offering

FORMATTED = {
    "uri": ("https://example.org/a_(b)?q=1&r=%20#top", "example org"),
    "date": ("2030-01-31", "2030-04-31"),
    "time": ("23:59:01.5+01:00", "24:00:00Z"),
    "date-time": ("2030-02-28T07:00:00Z", "2030-02-30T07:00:00Z"),
    "duration": ("P1DT2H", "PT"),
    "email": ("a.b+c@example.org", "a..b@example.org"),
    "hostname": ("pi-1.example", "-pi"),
    "ipv4": ("192.0.2.255", "192.0.2.256"),
    "ipv6": ("2001:db8::1", "1::2::3"),
    "uuid": ("123e4567-e89b-12d3-a456-426614174000", "123e4567"),
}
PATTERNS = {
    r"^[a-z]+/\d+$": ("src/12", "src/12x"),
    r"\.py$|^test": ("test it", "a.pyc"),
    r"(^a$)|(^[$|]b$)": ("|b", "ab"),
    r"^\S.*$": ("ls -l", " ls"),
}
CONSTRAINED = [
    (STRING | {keyword: name}, *values)
    for keyword, table in (("format", FORMATTED), ("pattern", PATTERNS))
    for name, values in table.items()
]
"""Each has a schema, a text that fits and one that does not."""
TEXTS = "ls", "", "Küche 🙂", " two\nlines", "42", 'say "hi" now', "a < b && c", "<p>x</p>"
OTHERS = [
    *((schema, [fits]) for schema, fits, _ in CONSTRAINED),
    (STRING | {"format": "path"}, ["a b"]),
    ({"type": ["string", "null"], "format": "date"}, ["2030-01-02", None]),
    ({"type": "number"}, [-3, 2.5, 1e-07]),
    ({"type": "boolean"}, [True, False]),
    ({"enum": ["on", 3, None, True]}, ["on", 3, None, True]),
    ({"const": "v1"}, ["v1"]),
    ({"oneOf": [STRING, INTEGER | {"minimum": 5}]}, ["all", 7, "4"]),
    ({"anyOf": [STRING, {"type": "array", "items": STRING}]}, ["a", ["a", "b"]]),
    ({"allOf": [{"enum": ["c", "f"]}]}, ["c"]),
    ({}, ["a", [1, None], {"k": True}]),
]
SHELL = offering(object_of("command", command=STRING, note=STRING))
LS = [("run", {"command": "ls", "note": "x"})]


def gemma(value: Any) -> str:
    """As Gemma's template prints it."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key}:{gemma(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(gemma, value))}]"
    return f'<|"|>{value}<|"|>' if isinstance(value, str) else json.dumps(value)


dumps = partial(json.dumps, ensure_ascii=False)


def random_value(random: Random, texts, depth: int = 0) -> tuple[dict, Any]:
    kind = random.randrange(6 if depth < 2 else 4)
    if kind < 4:
        schema, values = (STRING, texts) if kind < 2 else random.choice(OTHERS)
        return schema, random.choice(values)
    schema, value = random_value(random, texts, depth + 1)
    if kind == 4:
        return {"type": "array", "items": schema}, [value] * random.randint(depth, 2)
    return object_of("x", x=schema), {"x": value}


def random_calls(random: Random, text, texts) -> tuple[Any, list]:
    """A request, and calls that answer it."""
    keys = random.sample(["command", "note", "url"], random.randint(1, 3))
    pairs = {key: random_value(random, texts) for key in keys}
    required = [key for key in keys if random.random() < 0.5]
    schema = object_of(*required, **{key: pairs[key][0] for key in sorted(keys)})
    count = random.choice([1, 1, 2]) if text.dialect.parallel else 1
    return offering(schema), [("run", {key: pairs[key][1] for key in keys})] * count


def printed(text, calls: list) -> str:
    """The calls as the family's template prints them."""
    dialect, each = text.dialect, [printed_call(text.dialect.syntax, *call) for call in calls]
    thought = "</think>\n\n" if "<assistant><think>" in text.written else ""
    if dialect.syntax == "python":
        return f"<|tool_call_start|>[{', '.join(each)}]<|tool_call_end|>"
    if dialect.listed:
        return f"{dialect.openers[0]}[{', '.join(each)}]"
    if "<tool_call>" in dialect.openers:
        return thought + "\n".join(f"<tool_call>\n{one}\n</tool_call>" for one in each)
    return "".join(each)


def printed_call(syntax: str, name: str, arguments: dict) -> str:
    def members(form: str, write) -> list[str]:
        return [form.format(key, write(value)) for key, value in arguments.items()]

    def raw(value) -> str:
        return dumps(value) if isinstance(value, dict | list) else str(value)

    def python(value) -> str:
        return {str: "'{}'".format, dict: dumps}.get(type(value), str)(value)

    def wrapped(value) -> str:
        needed = isinstance(value, str) and re.search("[<&\n]", value)
        return f"<![CDATA[{value}]]>" if needed else str(value)

    xml = "".join(members("<parameter={}>\n{}\n</parameter>\n", raw))
    params = "".join(members('<param name="{}">{}</param>', wrapped))
    return {
        "xml": f"<function={name}>\n{xml}</function>",
        "params": f'<function name="{name}">{params}</function>',
        "python": f"{name}({', '.join(members('{}={}', python))})",
        "gemma": f"<|tool_call>call:{name}{gemma(arguments)}<tool_call|>",
        "named": f"[TOOL_CALLS]{name}[ARGS]{dumps(arguments)}",
        "harmony": f" to=functions.{name}<|channel|>commentary json<|message|>{dumps(arguments)}",
        "json": dumps({"name": name, "arguments": arguments}),
    }[syntax]


def written(text, ask, output: str, meant: str | None = None) -> CollectedAnswer:
    """The answer of a model that is sure of `output`. If the mask stops it before it has written
    anything wrong, it goes on with `meant`. Otherwise it ends, or raises Forbidden."""
    end, done = text.eos_tokens[-1], []
    plan = [*text.tokens(output), end]

    def step(sampler) -> int:
        assert len(done) < 2 * len(output), f"endless: {text.decode(done)!r}"
        plans, so_far = [plan], text.decode(done)
        forced = sampler.rules.forced()[:1]
        if meant and (forced not in ([], plan[:1]) or not sampler.rules.allowed(plan[:1])):
            plans += [*corrections(text, so_far, meant), [end]]
        logits = np.zeros(text.manifest.shape.vocab, np.float32)
        for rank, one in reversed([*enumerate(plans)]):
            logits[one[0]] = 20 - rank
        done.append(sampler.choose(logits))
        if not (chosen := next((one for one in plans if one[0] == done[-1]), None)):
            raise Forbidden(f"{so_far!r}, then {text.decode(plan[:1])!r}")
        plan[:] = chosen[1:]
        return done[-1]

    return generated(text, ask, step)


def corrections(text, so_far: str, meant: str) -> Iterator[list[int]]:
    """The rest of `meant`, if the text so far differs from it only in white space."""
    if begun := re.match(r"\s*".join(map(re.escape, ["", *"".join(so_far.split())])), meant):
        rest = meant[len(so_far) if meant.startswith(so_far) else begun.end() :]
        for one in rest, rest.lstrip():
            for cut in range(3):
                yield [*text.tokens(one[:cut]), *text.tokens(one[cut:]), text.eos_tokens[-1]]


def slipped(random: Random, text, calls: list) -> str:
    """Omit or misspell one piece of the markup, which is what remains without the strings."""
    right = printed(text, calls)
    markup = right.replace("</think>\n\n", "_" * 10)
    # Where a string may replace a list, "a" without the bracket is another valid call.
    markup = re.sub(r"""\[(?=(<\|"\|>|["'])a\1)""", "_", markup)
    for value in filter(None, {*TEXTS, *(fits for _, fits, _ in CONSTRAINED)}):
        for spelling in value, dumps(value)[1:-1]:
            markup = markup.replace(spelling, "_" * len(spelling))
    pieces = (
        r"""</parameter>\n|<\|"\|>|<!\[CDATA\[|\]\]>|\[[A-Z_]+\]|</?[\w|]+>?|\n|["'{}\[\](),:=>]"""
    )
    piece = random.choice([*re.finditer(pieces, markup)])
    tag, at = piece[0], random.randrange(len(piece[0]))
    misspelled = [tag[:at] + tag[at + 1 :], tag.replace(">", "1>")] if tag.startswith("</") else []
    return right[: piece.start()] + random.choice(["", *misspelled]) + right[piece.end() :]
