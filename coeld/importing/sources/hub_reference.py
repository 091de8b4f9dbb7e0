"""Parses names of models on the Hugging Face hub, and selects the GGUF files that they mean."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from coeld.errors import ModelError, UnknownModel

PREFIX: Final = "hf:"
HOST: Final = re.compile(r"(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co/", re.IGNORECASE)
REFERENCE: Final = re.compile(
    r"(?!.*\.\.)(?P<repository>\w[\w.-]{0,95}/\w[\w.-]{0,95})"
    r"(?:@(?P<revision>\w[\w./-]{0,199}))?"
    r"(?:(?::|/(?=.*\.gguf$))(?P<selector>\w[\w ./+()-]{0,255}))?",
    re.ASCII | re.IGNORECASE,
)
PAGE: Final = re.compile(r"([^/]+/[^/]+)/(tree|blob|resolve)/([^/]+)(?:/(.+))?")
SUFFIX: Final = re.compile(r"(?:-\d{5}-of-\d{5})?\.gguf$", re.IGNORECASE)
COMPANION: Final = re.compile(
    r"mmproj|imatrix$|(?:^|/)(?:eagle3|mtp|dflash)[-/]|(?:^|/|(?<!no)-)ple(?:[-.]|$)", re.IGNORECASE
)
"""Matches GGUF files that are not the model: vision projectors, importance matrices, draft
heads, n-gram tables."""
NO_PREFIX: Final = "(?<!-UD)(?<!-QAD)"
"""UD-Q4_K_M and QAD-Q4_0 are other files than Q4_K_M and Q4_0."""
DEFAULT_TAGS: Final = ("Q4_K_M", "MXFP4", "Q4_0", "Q8_0")


@dataclass(frozen=True, slots=True)
class HubReference:
    """Holds the parts of ORG/NAME[@REVISION][:SELECTOR]."""

    repository: str
    revision: str = "main"
    selector: str = ""
    """Is a quantization tag such as Q4_K_M, or the path of a GGUF file."""

    @property
    def label(self) -> str:
        """Returns what the installed model is named after."""
        if SUFFIX.search(self.selector):
            return SUFFIX.sub("", self.selector)
        name = re.sub(r"(?i)[-_.]gguf$", "", self.repository)
        return f"{name}-{self.selector}" if self.selector else name


def is_hub_reference(text: str) -> bool:
    """Returns whether `text` has the hub's prefix or address."""
    return text.lower().startswith(PREFIX) or _url_path(text) is not None


def parse_reference(text: str) -> HubReference:
    """Parses `[hf:]ORG/NAME[@REVISION][:SELECTOR]` or a hub URL. Raises ModelError."""
    bare = re.sub(r"(?i)^hf:(//)?", "", text)
    path = _url_path(bare)
    found = REFERENCE.fullmatch(bare if path is None else _from_url(path))
    if found is None:
        raise ModelError(
            f"{text!r} does not name a model on the hub. Write hf:ORG/NAME[@REVISION][:QUANT], "
            "for example hf:Qwen/Qwen3-30B-A3B-GGUF:Q4_K_M."
        )
    selector = "" if found["selector"] in (None, "latest") else found["selector"]
    return HubReference(found["repository"], found["revision"] or "main", selector)


def _url_path(text: str) -> str | None:
    mirror = os.environ.get("HF_ENDPOINT", "").rstrip("/")
    if mirror and text.startswith(f"{mirror}/"):
        return text[len(mirror) + 1 :]
    return text[found.end() :] if (found := HOST.match(text)) else None


def _from_url(url_path: str) -> str:
    path, _, query = url_path.partition("#")[0].partition("?")
    path = path.rstrip("/")
    if page := PAGE.fullmatch(path):
        repository, view, revision, file = page.groups("")
        selects = file and (view == "tree" or SUFFIX.search(file))
        path = f"{repository}@{revision}" + (f":{file}" if selects else "")
    elif shown := re.search(r"show_file_info=([^&]+\.gguf)", query):
        path += f":{shown[1]}"
    return unquote(path)


def select_gguf(reference: HubReference, paths: Iterable[str]) -> list[str]:
    """Returns the selected GGUF file, or all its parts in order. Raises UnknownModel."""
    models: dict[str, list[str]] = {}
    for path in sorted(filter(SUFFIX.search, paths)):
        models.setdefault(SUFFIX.sub("", path), []).append(path)
    stems = [stem for stem in models if not COMPANION.search(stem)] or [*models]
    if reference.selector:
        found = _matching(stems, reference.selector)
        if SUFFIX.search(reference.selector) or COMPANION.search(f"{reference.selector}/"):
            found = found or _matching(models, reference.selector)
    else:
        found = next(filter(None, (_matching(stems, tag) for tag in DEFAULT_TAGS)), stems)
    if len(found) != 1:
        raise _no_single_match(reference, [models[stem][0] for stem in found or stems], bool(found))
    files = models[found[0]]
    unsplit = [path for path in files if len(path) == len(found[0]) + len(".gguf")]
    return unsplit or files  # some repositories hold both forms


def has_type(path: str, quant: str) -> bool:
    """Returns whether `path` is a whole model's GGUF file of exactly this type."""
    ending = rf"{NO_PREFIX}[-._]{re.escape(quant)}\.gguf$"
    return bool(re.search(ending, path, re.IGNORECASE)) and not COMPANION.search(path)


def _matching(stems: Iterable[str], selector: str) -> list[str]:
    """Returns the best matches: by file name, else by final tag (Q4_K_M before UD-Q4_K_M), else by
    a tag elsewhere."""
    tag = re.escape(SUFFIX.sub("", selector))
    patterns = (
        f"^{tag}$",
        f"/{tag}$",
        f"{NO_PREFIX}[-._]{tag}$",
        f"(^|[-._/]){tag}([-./]|_MOE|$)",
    )
    for pattern in patterns:
        if found := [stem for stem in stems if re.search(pattern, stem, re.IGNORECASE)]:
            return found
    return []


def _no_single_match(reference: HubReference, files: list[str], several: bool) -> UnknownModel:
    name = reference.repository
    if not files:
        return UnknownModel(
            f"{name} has no GGUF files: leave out ':{reference.selector}', or name a GGUF "
            "repository (their names usually end in -GGUF)."
        )
    problem = "several GGUF files" if several else "no GGUF file"
    wanted = f" for {reference.selector!r}" if reference.selector else ""
    return UnknownModel(
        f"{name} has {problem}{wanted}: choose one as hf:{name}:FILE, from {', '.join(files)}."
    )
