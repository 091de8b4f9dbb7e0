"""Keeps an answer within its grammar: forbids every token that leads out of it.

llguidance computes the mask in some ten microseconds a token. Its own table of a vocabulary takes
seconds to make and 40 MB or more, so it is made when the first answer needs it. The library itself
takes 5 MB, so all modules import it only where they call it.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer

from coeld.constraint_limits.grammar_size import IS_LARK
from coeld.constraint_limits.graphs import post_order
from coeld.engine.serving.text.background import stop_if_cancelled
from coeld.engine.serving.text.dead_ends import dead_end
from coeld.engine.serving.text.dialects import MARKS
from coeld.engine.serving.text.validation import cause_of
from coeld.errors import BadRequest
from coeld.host.heap import allocated_bytes, give_memory_back
from coeld.wire.requests import OutputFormat

WORD: Final = 32
"""Each number of the mask covers this many tokens."""
_BITS: Final = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1, bitorder="little")
BIASES: Final = np.where(_BITS == 1, np.float32(0), np.float32(-np.inf))
"""Maps each byte of the mask to what is added to eight logits: 0, or minus infinity."""
LIMITS: Final[dict[str, Any]] = {
    "max_items_in_row": 20_000,
    "step_max_items": 500_000,
    "step_lexer_fuel": 2_000_000,
}
"""These are ten times the default, because the start of a call is matched against all tools."""
SLICED_VOCAB_MAX: Final = 200_000
"""llguidance's slices save a few milliseconds a token in strings of bounded length, and nothing in
other text. For Gemma 4's vocabulary they take 90 MB."""
LOOKAHEAD_TOKENS: Final = 8192
"""A repetition that a grammar allows for so long counts as unbounded."""
DEAD_ENDS: Final = {
    "NoExtension": "no token can follow what was written",
    "; ff_tokens)": "it demands text that never ends",
}
"""Maps parts of llguidance's errors to their meaning."""
REPETITION: Final = re.compile(r"[*+]|,\s*}")
NO_FORCING: Final = '\n%llguidance {"no_forcing": true}\n'
"""llguidance's lexer is greedy, so `/a+/ "ab"` forces one "a" after another, and the search for the
end of the forced text never returns. A client's grammar with an unbounded repetition is therefore
only masked, as in llama.cpp."""


def in_lark(form: OutputFormat) -> OutputFormat:
    """Convert a regex or a grammar of llama.cpp to Lark. Raises BadRequest."""
    from llguidance import regex_to_lark

    try:
        if form.kind == "regex":
            text = f"start: /{regex_to_lark(form.value)}/"
        else:
            text = form.value if IS_LARK.search(form.value) else _from_gbnf(form.value)
    except Exception as exc:  # the converter raises nothing narrower
        raise BadRequest(f"{form.kind}: cannot be read: {exc}.", form.kind) from exc
    if form.kind == "grammar" and REPETITION.search(text):
        text += NO_FORCING
    return OutputFormat(kind="grammar", value=text)


def _from_gbnf(text: str) -> str:
    """The converter passes over all rules until it finds no new terminal. If each rule comes after
    those that it uses, one pass finds them all."""
    from llguidance.gbnf_to_lark import GrammarParser, RuleNode, RuleRefNode, resolve

    parsed = GrammarParser().parse(text)

    def children(node: Any) -> list[Any]:
        if isinstance(node, RuleRefNode):
            return [parsed[node.name]] if node.name in parsed else []
        return list(node.children())

    nodes = post_order(parsed.values(), children, id)
    resolve({node.name: node for node in nodes if isinstance(node, RuleNode)})
    return "\n".join(["%llguidance {}", *map(str, parsed.values()), ""])


def force(logits: NDArray[np.float32], token: int) -> None:
    logits.fill(-np.inf)
    logits[token] = 0


class Masking:
    """Holds the vocabulary of one model, as masks need it."""

    def __init__(self, tokenizer: Tokenizer, vocab: int, ends: Sequence[int]) -> None:
        """Raises BadRequest for a tokenizer that llguidance does not support."""
        from llguidance import LLTokenizer

        slices: list[str] | None = [] if vocab > SLICED_VOCAB_MAX else None
        try:
            self.table = LLTokenizer(tokenizer.to_str(), vocab, list(ends), slices)
        except ValueError as exc:
            raise BadRequest(
                "This model's tokenizer supports neither tools nor structured output "
                f"({cause_of(str(exc))}). Ask without them.",
                "tools",
            ) from exc
        give_memory_back()  # making the table takes more than twice what it leaves
        self.ends = ends
        self.marks = {
            token.content: index
            for index, token in tokenizer.get_added_tokens_decoder().items()
            if token.content in MARKS and self.table.is_special_token(index)
        }
        """A grammar must name these markers by id. llguidance treats every added <…> token as
        special, including Qwen's, which the tokenizer does not."""


class Mask:
    """Follows one answer through its grammar, on the decoder's thread."""

    def __init__(self, masking: Masking, grammar: str, param: str) -> None:
        """`param` is the field that the grammar is from. Raises BadRequest."""
        from llguidance import LLMatcher, LLParserLimits

        self._masking, self._param = masking, param
        stop_if_cancelled()
        limits, before_bytes = LLParserLimits(**LIMITS), allocated_bytes()
        self._matcher = LLMatcher(masking.table, grammar, log_level=0, limits=limits)
        self.size_bytes = allocated_bytes() - before_bytes
        """This estimate includes what other threads have allocated or freed meanwhile."""
        self._check()
        self._bits = np.zeros(-(-masking.table.vocab_size // WORD), np.int32)

    def forbid(self, logits: NDArray[np.float32], raw: NDArray[np.float32]) -> None:
        """Raises BadRequest when the grammar has no way on, or is too complex."""
        self._matcher.unsafe_compute_mask_ptr(self._bits.ctypes.data, self._bits.nbytes)
        self._check()
        logits += BIASES.take(self._bits.view(np.uint8), axis=0).reshape(-1)[: len(logits)]

    def add(self, token: int) -> bool:
        """Consume a token, and return whether the answer is complete. Raises BadRequest, as
        `forbid` does."""
        self._matcher.consume_token(token)
        self._check()
        return bool(self._matcher.is_stopped())

    def forced(self) -> list[int]:
        return self._matcher.compute_ff_tokens()

    def allowed(self, tokens: list[int]) -> int:
        return self._matcher.validate_tokens(tokens)

    def bounds(self, passage: list[int]) -> bool:
        """Return whether the grammar limits further repetitions of `passage`, or needs more of them
        before it allows something else."""
        now, later = self._matcher.deep_copy(), self._matcher.deep_copy()
        repeated = passage * (LOOKAHEAD_TOKENS // len(passage))
        if later.try_consume_tokens(repeated) < len(repeated):
            return True
        for token in passage:
            if now.compute_bitmask() != later.compute_bitmask():
                return True
            now.consume_token(token)
            later.consume_token(token)
        return False

    def _check(self) -> None:
        if not self._matcher.is_error():
            return
        cause = cause_of(self._matcher.get_error())
        if why := next((why for sign, why in DEAD_ENDS.items() if sign in cause), None):
            raise dead_end(self._param, why)
        text = f"{self._param}: it cannot be enforced: {cause}. Correct or simplify it."
        raise BadRequest(text, self._param)
