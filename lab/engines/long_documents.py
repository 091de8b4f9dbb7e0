"""Makes long documents with planted facts, which the search for pruning schedules has not seen."""

import inspect
import mailbox
from random import Random
from typing import NamedTuple

from coeld.engine.serving.text.tokenizer import ModelText
from lab.engines.facts import ROOMS, THINGS, Fact

NAMED = """ferry: was christened, parrot: answers to, bakery: was founded by, violin: belongs to,
    glacier: was discovered by, mural: was painted by, orchard: was planted by, comet: is nicknamed,
    recipe: was invented by, vaccine: was tested by, lighthouse: is guarded by, pony: is ridden by,
    telescope: was donated by, carpet: was woven by, submarine: is commanded by,
    necklace: was stolen by, windmill: was repaired by, lullaby: was composed by"""
NUMBERED = """vault: opens with combination, tractor: has serial number, pharmacy: has extension,
    meteorite: has catalogue number, umbrella: lies in locker, dentist: has postcode,
    lottery: was won by ticket, beehive: stands on plot, parcel: travels on flight,
    sheriff: wears badge"""
LINKED = """astronaut: is married to: lives in apartment, plumber: was trained by: drives taxi,
    duchess: is advised by: sleeps in cabin, magician: is assisted by: sits in seat,
    butcher: plays chess with: rents mailbox, librarian: is the niece of: holds passport,
    goalkeeper: is coached by: parks in bay, shepherd: owes money to: pays from account"""
"""Each is a subject, its relation to a person, and that person's relation to a number."""
NAMES = """Alice Bruno Chloe Dmitri Esther Farid Greta Hugo Ingrid Jorge Keiko Liam Marta Nikolai
    Olga Pablo Quentin Rosa Stefan Tamara Ursula Victor Wanda Xavier Yusuf Zelda"""
QUESTIONS = {
    "prose": ("Summarize the articles above in detail.", "Describe the second article's subject."),
    "code": ("Explain the main classes of this code.", "Write an example that uses this code."),
    "list": ("Describe this list, with examples.", "Which devices are in the attic? List ten."),
}
"""Maps the kinds of document to the questions on whose answers the KL divergence is measured."""


class Document(NamedTuple):
    text: str
    lookups: dict[str, list[tuple[Fact, ...]]]
    """They are grouped by how many places of the text they need, and have a Fact for each."""


def document(text: ModelText, kind: str, prose: str, tokens: int) -> Document:
    """Return about so many tokens. The two halves of a linked fact are half a document apart."""
    rng = Random(f"facts in {kind}")
    names = (f" {name}" for name in rng.sample(NAMES.split(), len(NAMES.split())))
    numbers = (f" {number}" for number in rng.sample(range(100, 1000), 100))
    single = [(*row, next(names)) for row in _rows(NAMED)]
    single += ((*row, next(numbers)) for row in _rows(NUMBERED))
    linked = [(*row, next(names), next(numbers)) for row in _rows(LINKED)]

    placed = [(rng.random(), f"The {subject} {verb}{value}") for subject, verb, value in single]
    for subject, verb, then, name, number in linked:
        placed.append((share := rng.random() / 2, f"The {subject} {verb}{name}"))
        placed.append((share + 0.5, f"{name.strip()} {then}{number}"))
    whole = _planted(text, _filler(kind, prose, tokens), placed, tokens)

    def fact(topic: str, opening: str, value: str) -> Fact:
        return Fact(f"{whole}\n\nQuote the notes about {topic}.", f"# Note: {opening}", value)

    one = [
        (fact(f"the {subject}", f"The {subject} {verb}", value),) for subject, verb, value in single
    ]
    two = []
    for subject, verb, then, name, number in linked:
        topic, first = f"the person whom the {subject} {verb}", f"The {subject} {verb}"
        second = f"{first}{name}.\n# Note:{name} {then}"
        two.append((fact(topic, first, name), fact(topic, second, number)))
    return Document(whole, {"one place": one, "two places": two})


def _rows(table: str) -> list[list[str]]:
    return [row.strip().split(": ") for row in table.split(",")]


def _planted(text: ModelText, filler: str, placed: list[tuple[float, str]], tokens: int) -> str:
    """Insert sentences at these shares of the text's middle. Its two ends are never pruned."""
    notes = [(share, f"\n# Note: {sentence}.") for share, sentence in placed]
    room = tokens - sum(len(text.tokens(note)) for _share, note in notes)
    lines = text.decode(text.tokens(filler)[:room]).splitlines()
    for share, note in notes:
        lines[int(len(lines) * (0.1 + 0.85 * share))] += note
    return "\n".join(lines)


def _filler(kind: str, prose: str, tokens: int) -> str:
    if kind == "prose":
        return prose[len(prose) * 3 // 4 :][: 8 * tokens].replace(" . ", " .\n")
    if kind == "code":
        return inspect.getsource(mailbox)
    rng = Random(0)
    return "\n".join(
        f"- {rng.choice(ROOMS)} {rng.choice(THINGS)} {at}: {rng.randrange(200)} W, "
        f"{rng.choice(('on', 'off', 'unavailable'))}"
        for at in range(tokens // 8)
    )
