"""States the limits of schemas, grammars and regular expressions.

llguidance compiles a grammar in one call that cannot be interrupted. It recurses along references,
and takes quadratic time or more for some shapes. These limits keep such a call to a few seconds,
and to 5 MB of stack.
"""

from typing import Final, NamedTuple


class PastLimit(Exception):
    """The text says what there is too much of, and what helps."""


class Limit(NamedTuple):
    most: int
    what: str
    advice: str

    def check(self, count: int) -> None:
        if count > self.most:
            raise PastLimit(f"exceeds the limit of {self.most} {self.what}. {self.advice}.")


SCHEMA_DEPTH: Final = Limit(900, "nested subschemas, with references followed", "Flatten it")
"""The list of fields for the prompt meets Python's recursion limit near 1,000, and llguidance
overflows its stack from about 1,650."""
SUBSCHEMAS: Final = Limit(30_000, "subschemas in a request", "Leave out what is not needed")
PROPERTIES: Final = Limit(4096, "properties in one object", "Group them in nested objects")
PATTERN_PROPERTIES: Final = Limit(100, "patternProperties in one object", "Combine the patterns")
SCHEMA_ELEMENTS: Final = Limit(
    100_000,
    "subschemas, property names and constants in a request",
    "Those that are combined with other keywords count once for each use, so shorten it, or remove "
    "keywords beside $ref, allOf, anyOf and oneOf",
)

CHARACTERS: Final = Limit(1 << 20, "characters in a grammar or a regular expression", "Shorten it")
GRAMMAR_DEPTH: Final = Limit(1500, "nested rules and groups", "Use repetition instead of a chain")
"""The stack overflows from about 2,500."""
SYMBOLS: Final = Limit(100_000, "names, literals and operators", "Shorten it")
LITERALS: Final = Limit(
    20_000,
    "different literals outside of terminals",
    "Move long lists of words into a rule of their own, which in Lark needs an upper-case name",
)
SEQUENCE: Final = Limit(2000, "items in one sequence", "Use a count, such as {0,100}")
"""In a regular expression, only groups and repetitions count."""
CLASSES: Final = Limit(10_000, "character classes in regular expressions", "Use fewer")
"""Each takes up to 6 kB."""
