"""Makes long documents with planted facts, which the search for pruning schedules has not seen."""

import configparser
import inspect
import tarfile
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

from coeld.engine.text.tokenizer import ModelText
from lab.engines.facts import ROOMS, THINGS, Fact

PEOPLE = "Alice Bruno Chloe Dmitri Esther Farid Greta Hugo Ingrid Jorge Keiko Liam"
PROJECTS = "Falcon Maple Comet Harbor Tulip Quartz Otter Velvet Canyon Lantern Mango Glacier"
QUESTIONS = {
    "prose": ("Summarize the articles above in detail.", "Describe the second article's subject."),
    "code": ("Explain the main classes of this code.", "Write an example that uses this code."),
    "list": ("Describe this list, with examples.", "Which devices are in the attic? List ten."),
}
"""Maps the kinds of document to the questions on whose answers the KL divergence is measured."""


class Document(NamedTuple):
    text: str
    facts: dict[str, list[Fact]]
    """They are grouped by how many places of the text they need."""


def document(text: ModelText, kind: str, prose: str, tokens: int) -> Document:
    """Return about so many tokens. A person's project is named half a document from its code."""
    rng, people = Random(kind), PEOPLE.split()
    projects = rng.sample(PROJECTS.split(), len(people))
    rows = [*zip(people, projects, rng.sample(range(1000, 10_000), len(people)), strict=True)]
    planted = [f"# {person} works on project {project}." for person, project, _ in rows]
    planted += (f"# The access code of project {project} is {code}." for _, project, code in rows)
    room = tokens - len(text.tokens("\n".join(planted)))
    lines = text.decode(text.tokens(_filler(kind, prose, tokens))[:room]).splitlines()
    for at, line in enumerate(planted):
        lines[len(lines) * (at + 1) // (len(planted) + 3)] += f"\n{line}"
    whole, facts = "\n".join(lines), dict[str, list[Fact]]()
    for at, row in enumerate(rows):
        for places, question, opening, value in _questions(*row, *rows[at - len(rows) // 2][1:]):
            facts.setdefault(places, []).append(Fact(f"{whole}\n\n{question}", opening, value))
    return Document(whole, facts)


def _questions(
    person: str, project: str, code: int, other: str, other_code: int
) -> Iterator[tuple[str, str, str, str]]:
    """Yield the group, the question, the beginning of the answer and what must follow."""
    works, has = f"{person} works on project", f"The access code of project {project} is "
    yield "one place", f"Which project does {person} work on?", works, f" {project}"
    yield "one place", f"What is the access code of project {project}?", has, str(code)
    both = f"access codes of project {project} and project {other}"
    yield "two places", f"What are the {both}?", f"The {both} are ", f"{code} and {other_code}"
    question = f"What is the access code of the project that {person} works on?"
    yield "two hops", question, f"The access code of {person}'s project is ", str(code)


def _filler(kind: str, prose: str, tokens: int) -> str:
    if kind == "prose":
        return prose[len(prose) // 2 :][: 8 * tokens].replace(" . ", " .\n")
    if kind == "code":
        return inspect.getsource(configparser) + inspect.getsource(tarfile)
    rng = Random(0)
    return "\n".join(
        f"- {rng.choice(ROOMS)} {rng.choice(THINGS)} {at}: {rng.randrange(200)} W, "
        f"{rng.choice(('on', 'off', 'unavailable'))}"
        for at in range(tokens // 8)
    )
