"""Strategies for odd text, JSON, schemas, regular expressions and GBNF."""

import json
from collections.abc import Iterator
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from coeld.engine.serving.text.dialects import MARKS
from coeld.engine.serving.text.schemas import ENFORCED
from tests.harness.large_constraints import SHAPES, linked


def examples(strategy, seed: int) -> Iterator:
    """Yield independent examples. Most of those from `given` are near copies of the one before,
    which wastes a check that can afford only a few."""
    drawn, random = [], Random(seed)

    @settings(database=None, deadline=None)
    @given(strategy)
    def collect(example) -> None:
        drawn.append(example)

    while True:
        collect.hypothesis.fuzz_one_input(random.randbytes(8192))
        yield from drawn
        drawn.clear()


def pick(*values):
    return st.sampled_from(values)


def mostly(usual, rare, one_in: int = 8):
    is_rare = pick(*[False] * (one_in - 1), True)

    @st.composite
    def either(draw):
        return draw(rare if draw(is_rare) else usual)

    return either()


def nested(leaves, extend, depth: int):
    """Like `st.recursive`, which is slow because it draws again whatever has grown too large."""
    return mostly(leaves, extend(nested(leaves, extend, depth - 1)), 2) if depth else leaves


def some(most: int, **fields):
    """An object with up to `most` of these fields."""
    pairs = st.one_of([st.tuples(st.just(name), value) for name, value in fields.items()])
    return st.lists(pairs, max_size=most).map(dict)


def record(**fields):
    """An object with all these fields, which are strategies or values."""
    return st.fixed_dictionaries(
        {k: v if isinstance(v, st.SearchStrategy) else st.just(v) for k, v in fields.items()}
    )


def merged(*objects):
    return st.tuples(*objects).map(lambda parts: {k: v for one in parts for k, v in one.items()})


def filled(template: str, *parts):
    return st.tuples(*parts).map(lambda drawn: template % drawn)


FRAGMENTS = pick(
    *"a \n\t\r\0\x7f\\/\"'{}[]()<>,:=é😀\ufffd\u2028",
    *("<|im_end|>", "<|image_pad|>", "{{ x }}", "```json", "]]>", "<![CDATA[", "</parameter>"),
    *("\\u", "\\ud83d", "null", "True", "1e999", "-0", "thought", "<response>", "ab " * 12),
) | pick(*sorted(MARKS))
TEXTS = st.lists(mostly(FRAGMENTS, st.text(max_size=3)), max_size=5).map("".join)
KEYS = mostly(pick("a", "b", "name", "type", "$ref", "items"), TEXTS, 4)
COUNTS = mostly(st.integers(0, 3), pick(-1, 2.0, 300, 10**6, 2**31, 2**64))
NUMBERS = mostly(COUNTS, pick(0.5, -1.5, 1e-9, 5e-324, 1e308, 1e999, -(2**63), 10**30), 4)
VALUES = nested(
    st.none() | st.booleans() | NUMBERS | TEXTS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=2),
    2,
)


def _expressions(atoms, space: str):
    repeats = pick("*", "+", "?", "{0}", "{2,}", "{1,3}") | filled("{%s}", COUNTS)
    return nested(
        atoms,
        lambda one: (
            filled(f"%s{space}%s", one, one)
            | filled("(%s|%s)", one, one)
            | filled("(%s)%s", one, repeats)
        ),
        3,
    )


def large(kind: str):
    """Long chains and wide lists, of any size up to twice the limits."""

    def sized(build, most: int):
        return pick(0.01, 0.1, 0.5, 1, 2).map(lambda share: build(int(share * most)))

    return st.one_of([sized(build, most) for of, build, most, _ in SHAPES.values() if of == kind])


REGEXES = _expressions(
    mostly(
        pick("a", "ab", ".", "[a-c]", r"\d", r"\w", "é", "/", '"', r"[^\s\S]", "(?i:k)"),
        pick("^", "$", r"\b", "(?=a)", r"\1", r"(?-u:\xff)") | TEXTS,
    ),
    "",
)
_RULES = _expressions(
    mostly(
        pick('"a"', '"ab"', '""', "[a-c]", "[^a]", ".", '"😀"', "root", "x", "y"),
        TEXTS.map(json.dumps),
    ),
    " ",
)
_LARK = _expressions(
    pick('"a"', "start", "X", "<[2]>", "<[3-9]>", "<[999]>", "<think>", "%json {}", "@form"), " "
)
_SMALL_GRAMMARS = mostly(
    filled("root ::= %s\nx ::= %s\ny ::= %s", _RULES, _RULES, _RULES),
    filled("start: %s\nX: /%s/", _LARK, REGEXES) | filled("root ::= %s", TEXTS),
    4,
)
GRAMMARS = mostly(_SMALL_GRAMMARS, large("grammar"))

_TYPES = pick("string", "integer", "number", "boolean", "null", "array", "object")
_BOUNDS = dict.fromkeys(("minimum", "maximum", "exclusiveMinimum", "multipleOf"), NUMBERS)
_REFS = mostly(pick("#", "#/$defs/x"), pick("#/properties/a", "#/anyOf/0", "#/type", "#x"))
_LEAVES = st.one_of(
    record(type=_TYPES | st.lists(_TYPES, min_size=1, max_size=3)),
    record(**{"$ref": _REFS}),
    record(enum=st.lists(VALUES, min_size=1, max_size=3)) | record(const=VALUES),
    merged(record(type=pick("integer", "number")), some(2, **_BOUNDS)),
    merged(
        record(type="string"),
        some(2, pattern=REGEXES, minLength=COUNTS, maxLength=COUNTS, format=pick("date", "x")),
    ),
)


def _objects(inner):
    def declared(properties: dict, optional: int) -> dict:
        return {"type": "object", "properties": properties, "required": [*properties][optional:]}

    more = some(
        1,
        additionalProperties=inner,
        patternProperties=st.dictionaries(REGEXES, inner, max_size=1),
        minProperties=COUNTS,
        required=st.lists(KEYS, max_size=2),
        description=TEXTS,
        default=VALUES,
    )
    return merged(st.builds(declared, st.dictionaries(KEYS, inner, max_size=3), pick(0, 1)), more)


def _containers(part):
    inner = mostly(part, st.booleans())
    several = st.lists(inner, min_size=1, max_size=3)
    sizes = some(2, minItems=COUNTS, maxItems=COUNTS, prefixItems=several)
    return st.one_of(
        _objects(inner),
        merged(record(type="array", items=inner), sizes),
        st.dictionaries(pick("anyOf", "oneOf", "allOf"), several, min_size=1, max_size=1),
        merged(part, part),
    )


_PARTS = nested(_LEAVES, _containers, 2)
SCHEMAS = merged(mostly(_objects(_PARTS), _PARTS, 3), record(**{"$defs": record(x=_PARTS)}))


@st.composite
def _chains(draw):
    """A random container is repeated, each time around a reference to the next."""
    link = json.dumps(draw(_containers(st.just({"$ref": "next"}))))
    count = draw(pick(5, 20, 150, 450, 1500))
    return linked(count, lambda one: json.loads(link.replace('{"$ref": "next"}', json.dumps(one))))


ALL_SCHEMAS = mostly(SCHEMAS, _chains() | large("json_schema"), 12)
"""Only a daemon gets these, since it checks the limits."""


_FIELDS = pick(*sorted(ENFORCED), "$id", "x-guidance", "keep_alive", "namespace", "function", "id")


def places_in(value):
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from places_in(value[key])


@st.composite
def damaged(draw, value):
    """A copy of a JSON object in which one value, at any depth, is replaced, added or removed."""
    value = json.loads(json.dumps(value))
    container, key = draw(pick(*places_in(value)))
    change = draw(pick("replace", "replace", "add", "remove"))
    if change == "add" and isinstance(container, dict):
        key = draw(_FIELDS)
    container[key] = draw(VALUES)
    if change == "remove":
        del container[key]
    return value
