"""Builds a `tokenizers` file from the vocabulary inside a GGUF file: byte pairs, or sentencepiece.

Pre-tokenizers as in llama.cpp, src/llama-vocab.cpp (LLAMA_VOCAB_PRE_TYPE_*).
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from coeld.errors import BadModelFile, UnsupportedModel
from coeld.importing.formats.checkpoint import Checkpoint, expect
from coeld.importing.formats.vocabulary import (
    Vocabulary,
    compiled,
    end_tokens,
    recommended,
    suppressed,
)
from coeld.importing.own_template import OwnTemplate
from coeld.store.chat_template import checked

UNKNOWN: Final = 2
CONTROL: Final = 3
USER_DEFINED: Final = 4
BYTE: Final = 6
"""These are GGUF's token types."""

SPM: Final = "llama"
"""GGUF has this name for sentencepiece's byte-pair model."""
GEMMA: Final = "gemma4"
"""This model has sentencepiece's pieces with a list of merges, and no space before a text."""
GEMMA_CONTROL: Final = re.compile(r"<\|\S+>|<\S+\|>")
"""llama.cpp's converter stores some of these as user-defined, so that its parser sees them."""
SPACE: Final = "\u2581"
"""Stands for a space in sentencepiece."""

SAMPLING: Final = {
    "temperature": "general.sampling.temp",
    "top_k": "general.sampling.top_k",
    "top_p": "general.sampling.top_p",
    "min_p": "general.sampling.min_p",
    "repetition_penalty": "general.sampling.penalty_repeat",
}

BPE: Final = {
    "type": "BPE",
    "dropout": None,
    "unk_token": None,
    "continuing_subword_prefix": None,
    "end_of_word_suffix": None,
    "fuse_unk": False,
    "byte_fallback": False,
    "ignore_merges": False,
}
"""Holds the defaults of the library's byte-pair model."""

_CONTRACTION: Final = "(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_REST: Final = r"\s*[\r\n]+|\s+(?!\S)|\s+"
LLAMA3_SPLIT: Final = (
    _CONTRACTION + r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|" + _REST
)
QWEN2_SPLIT: Final = LLAMA3_SPLIT.replace(r"\p{N}{1,3}", r"\p{N}")
QWEN35_SPLIT: Final = (
    _CONTRACTION + r"|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|" + _REST
)
_UPPER: Final = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER: Final = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_CASED: Final = (
    rf"[^\r\n\p{{L}}\p{{N}}]?{_UPPER}*{_LOWER}+%s|[^\r\n\p{{L}}\p{{N}}]?{_UPPER}+{_LOWER}*%s"
)
_SLASHED: Final = r"| ?[^\s\p{L}\p{N}]+[\r\n/]*|" + _REST
GPT4O_SPLIT: Final = _CASED % (_CONTRACTION + "?", _CONTRACTION + "?") + r"|\p{N}{1,3}" + _SLASHED
TEKKEN_SPLIT: Final = _CASED % ("", "") + r"|\p{N}" + _SLASHED


def _byte_level(use_regex: bool) -> dict[str, Any]:
    return {
        "type": "ByteLevel",
        "add_prefix_space": False,
        "trim_offsets": True,
        "use_regex": use_regex,
    }


def _split(*regexes: str) -> list[dict[str, Any]]:
    splits = (
        {"type": "Split", "pattern": {"Regex": regex}, "behavior": "Isolated", "invert": False}
        for regex in regexes
    )
    return [*splits, _byte_level(use_regex=False)]


_DIGITS: Final = [{"type": "Digits", "individual_digits": True}, _byte_level(use_regex=True)]
_GPT2: Final = [_byte_level(use_regex=True)]
PRE_TOKENIZERS: Final[dict[str, list[dict[str, Any]]]] = {
    "gpt-2": _GPT2,
    "olmo": _GPT2,
    "granite-docling": _GPT2,
    "smollm": _DIGITS,
    "refact": _DIGITS,
    "starcoder": _DIGITS,
    "llama-bpe": _split(LLAMA3_SPLIT),
    "dbrx": _split(LLAMA3_SPLIT),
    "qwen2": _split(QWEN2_SPLIT),
    "qwen35": _split(QWEN35_SPLIT),
    "stablelm2": _split(QWEN2_SPLIT),
    "gpt-4o": _split(GPT4O_SPLIT),
    "tekken": _split(TEKKEN_SPLIT),
    "minicpm5": _split(r"\p{N}{1,3}", LLAMA3_SPLIT),
}
ALIASES: Final = {
    alias: name
    for name, aliases in {
        "llama-bpe": "llama3 llama-v3 falcon3 falcon-h1 lfm2 midm-2.0",
        "qwen2": "deepseek-r1-qwen kormo megrez domyn-edge",
        "gpt-2": "phi-2 gigachat a.x-4.0 mellum exaone4",
        "gpt-4o": "llama4 kanana2",
        "tekken": "pixtral",
    }.items()
    for alias in aliases.split()
}
"""Maps other names to those of PRE_TOKENIZERS."""
COMPOSED: Final = frozenset({"qwen2", "qwen35"})
"""Texts are brought into Unicode's normal form C first."""
WHOLE_WORDS_FIRST: Final = frozenset({"llama-bpe", "tekken", "minicpm5"})
"""Words that are tokens are taken whole, whatever the merges say."""
WITH_BOS: Final = frozenset({"llama-bpe", "tekken"})
"""Texts begin with BOS, unless the file says otherwise."""


def read_vocabulary(
    file: Checkpoint, vocab: int, own: OwnTemplate | None = None
) -> Vocabulary | None:
    """Returns the file's tokenizer, or None. `vocab` is the number of rows of the embedding.

    Raises BadModelFile or UnsupportedModel.
    """
    kind = expect(file, "tokenizer.ggml.model", str, bool, "no_vocab")
    if kind == "no_vocab":
        return None
    pre = expect(file, "tokenizer.ggml.pre", str, bool, "default")
    pre = ALIASES.get(pre, pre)
    if kind not in (SPM, GEMMA) and (kind != "gpt2" or pre not in PRE_TOKENIZERS):
        raise UnsupportedModel(
            f"{file.source} has the tokenizer {kind!r} with pre-tokenizer {pre!r}. coeld knows "
            f"{SPM!r} (sentencepiece), {GEMMA!r} and 'gpt2' with {', '.join(PRE_TOKENIZERS)}."
        )
    tokens = _texts(file, "tokenizer.ggml.tokens")
    if len(tokens) != vocab or len(set(tokens)) != vocab:
        raise BadModelFile(
            f"{file.source} has {len(tokens)} tokens ({len(set(tokens))} different ones) for "
            f"{vocab} rows of the embedding. The file is damaged; get it again."
        )
    types = expect(
        file, "tokenizer.ggml.token_type", list, lambda value: len(value) == vocab, [1] * vocab
    )
    if kind == GEMMA:
        types = [
            CONTROL if each == USER_DEFINED and GEMMA_CONTROL.fullmatch(token) else each
            for token, each in zip(tokens, types, strict=True)
        ]
    control = {tokens[index]: index for index in range(vocab) if types[index] == CONTROL}
    model = _byte_pairs(file, pre, tokens) if kind == "gpt2" else _spm(file, kind, tokens, types)
    # The order of the keys is part of the model's hash.
    parts: dict[str, Any] = {"version": "1.0", "truncation": None, "padding": None}
    parts |= {"added_tokens": _added(tokens, types), **model}
    begins = kind in (SPM, GEMMA) or pre in WITH_BOS
    bos, eos = _token(file, "bos", vocab), _token(file, "eos", vocab)
    if kind == SPM:  # whose files may leave out the usual ones
        bos = 1 if bos is None else bos
        eos = 2 if eos is None else eos
    named = (eos, _token(file, "eot", vocab), _token(file, "eom", vocab))
    ends = end_tokens(named, control, eos)
    template = own.text if own else expect(file, "tokenizer.chat_template", str, lambda _: True, "")
    add_bos = expect(file, "tokenizer.ggml.add_bos_token", bool, lambda _: True, begins)
    sampling = {name: file.config.get(key) for name, key in SAMPLING.items()}
    return Vocabulary(
        json=compiled(parts, file.source)[0],
        bos_token=bos,
        eos_tokens=ends,
        add_bos=add_bos or kind == GEMMA,  # whatever its file says, as in llama.cpp
        chat_template=checked(template, _others(file, tokens), file.source) or None,
        sampling=recommended(sampling),
        eos_texts=tuple(tokens[end] for end in ends if end < vocab),
        suppress_tokens=suppressed(file.config.get("tokenizer.ggml.suppress_tokens"), vocab),
    )


def unused_settings(file: Checkpoint) -> Iterator[str]:
    """Yields the keys that change prompts or sampling in llama.cpp, and are not applied here."""
    prefixes = "tokenizer.chat_template.", "tokenizer.ggml.add_eos_token", "general.sampling."
    for key, value in file.config.items():
        if key.startswith(prefixes) and value and key not in SAMPLING.values():
            yield key


def _others(file: Checkpoint, tokens: list[str]) -> dict[str, str]:
    """Returns the texts of the padding and unknown tokens, if the file names valid ones."""
    keys = {"pad_token": "padding", "unk_token": "unknown"}
    found = {name: file.config.get(f"tokenizer.ggml.{key}_token_id") for name, key in keys.items()}
    return {
        name: tokens[index]
        for name, index in found.items()
        if type(index) is int and 0 <= index < len(tokens)
    }


def _texts(file: Checkpoint, key: str) -> list[str]:
    return expect(file, key, list, lambda value: all(isinstance(item, str) for item in value))


def _token(file: Checkpoint, name: str, vocab: int) -> int | None:
    key = f"tokenizer.ggml.{name}_token_id"
    if key not in file.config:
        return None
    return expect(file, key, int, lambda value: 0 <= value < vocab)


def _merges(file: Checkpoint) -> list[tuple[str, ...]]:
    return [tuple(merge.split(" ")) for merge in _texts(file, "tokenizer.ggml.merges")]


def _byte_pairs(file: Checkpoint, pre: str, tokens: list[str]) -> dict[str, Any]:
    steps = PRE_TOKENIZERS[pre]
    sequence = {"type": "Sequence", "pretokenizers": steps}
    return {
        "normalizer": {"type": "NFC"} if pre in COMPOSED else None,
        "pre_tokenizer": steps[0] if len(steps) == 1 else sequence,
        "post_processor": None,
        "decoder": _byte_level(use_regex=True),
        "model": {
            **BPE,
            "ignore_merges": pre in WHOLE_WORDS_FIRST,
            "vocab": {token: index for index, token in enumerate(tokens)},
            "merges": _merges(file),
        },
    }


def _scored_merges(file: Checkpoint, tokens: list[str], types: list[int]) -> list[tuple[str, str]]:
    """Converts sentencepiece's scores into the library's list of merges.

    Sentencepiece joins the neighbours whose join has the highest score, the leftmost of equals. So
    each way to put a piece together from two others becomes a merge, ranked by the piece's score.
    (The only difference: where the same piece can be made of overlapping neighbours in two ways,
    the library prefers one way to the other, not the left to the right.)
    """
    count = len(tokens)
    scores = expect(
        file,
        "tokenizer.ggml.scores",
        list,
        lambda value: len(value) == count and all(isinstance(s, float) and s == s for s in value),
    )
    pieces = {
        token: index
        for index, token in enumerate(tokens)
        if types[index] not in (UNKNOWN, CONTROL, BYTE)
    }
    ways = [
        (-scores[index], index, -cut, (piece[:cut], piece[cut:]))
        for piece, index in pieces.items()
        for cut in range(1, len(piece))
        if piece[:cut] in pieces and piece[cut:] in pieces
    ]
    return [way for *_, way in sorted(ways)]


def _spm(file: Checkpoint, kind: str, tokens: list[str], types: list[int]) -> dict[str, Any]:
    """Characters that are no piece become their bytes, if the vocabulary has them."""
    vocabulary = {token: index for index, token in enumerate(tokens)}
    usual = kind == SPM and file.config.get("general.architecture") != "gemma3"
    prefix = expect(file, "tokenizer.ggml.add_space_prefix", bool, lambda _: True, usual)
    space = {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}
    begin = [{"type": "Prepend", "prepend": SPACE}] if prefix else []
    decoders: list[dict[str, Any]] = [
        {"type": "Replace", "pattern": {"String": SPACE}, "content": " "},
        {"type": "ByteFallback"},
        {"type": "Fuse"},
    ]
    if prefix:
        decoders.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    return {
        "normalizer": {"type": "Sequence", "normalizers": [*begin, space]},
        "pre_tokenizer": None,
        "post_processor": None,
        "decoder": {"type": "Sequence", "decoders": decoders},
        "model": {
            **BPE,
            "unk_token": tokens[types.index(UNKNOWN)] if UNKNOWN in types else None,
            "fuse_unk": True,
            "byte_fallback": all(f"<0x{byte:02X}>" in vocabulary for byte in range(256)),
            "vocab": vocabulary,
            "merges": _scored_merges(file, tokens, types) if kind == SPM else _merges(file),
        },
    }


def _added(tokens: list[str], types: list[int]) -> list[dict[str, Any]]:
    """Returns the tokens that are found in a text before everything else."""
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return [
        {"id": index, "content": token, **flags, "special": kind == CONTROL}
        for index, (token, kind) in enumerate(zip(tokens, types, strict=True))
        if kind in (CONTROL, USER_DEFINED)
    ]
