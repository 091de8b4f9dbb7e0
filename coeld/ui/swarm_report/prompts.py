"""Provides the prompts of the measurements: an article, a story and program code, each with a task.

No pruning schedule was measured on these texts, and the tasks do not invite quoting them.
"""

from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from coeld.errors import BadRequest
from coeld.host.daemon_client import post_json

ARTICLE: Final = """\
Before refrigerators, ice was a crop. It was harvested in January on northern lakes, when the \
surface had frozen thick enough to carry a horse. Crews first scraped off the snow, which would \
have insulated the water below. A plough with steel teeth then scored a grid, and men with long \
saws cut along the grooves until the blocks floated free. These were pushed through a channel \
to the shore, where a ramp led into a windowless barn with double walls.

The trade depended on a waste product. Sawmills had more sawdust than they could burn, and a layer \
of it, packed around the blocks, slowed melting so much that most of a winter's harvest lasted \
until the following autumn. Size helped as well: heat enters through the surface, so a large stack \
loses a smaller part of its weight each day than a small one. Merchants who understood this began \
to load whole ships, and found that more than half of a cargo could survive a voyage across the \
equator.

Their harder problem was demand. People in hot countries had never needed ice, had nowhere to keep \
it, and complained when it vanished overnight. The sellers built storehouses at their own expense, \
gave free samples to innkeepers, and taught hospitals to cool patients with fever. Once customers \
had grown used to cold drinks and fresh fish, they would not go back. Brewers could now work \
through the summer, and railway wagons with ice bunkers brought meat and fruit to distant cities.

Success made the business fragile. A mild winter doubled prices, and growing towns fouled the \
rivers from which their own supply was cut. Machines that froze clean water had existed for \
decades, but they leaked, broke down and sometimes exploded. Each poor harvest paid for further \
improvements, until factory ice was cheaper even in the north. The ice carts kept their rounds \
for another generation, and then electric kitchens ended those too. Most of the barns burned down, \
since dry sawdust catches fire easily, and little remains today but rusty tools on the lake beds.

Which lessons could the founder of a new company draw from this history? Explain three of them."""

STORY: Final = """\
The night bus ended at the depot, and Marit only noticed because the engine stopped. She had \
meant to get off at the hospital. Her cello stood in the aisle, strapped to a pole with her scarf, \
and the windows showed nothing but other buses.

"You'll have to walk back," said the driver. "Or wait for the five o'clock." He was eating an \
orange, and laid each piece of peel on the dashboard in a row.

"How far is it?"

"With that thing? An hour. Who's ill?"

She explained that nobody was, exactly. Her old teacher had been on the fourth floor since \
November, slept all day, and lay awake from two until dawn. The nurses allowed no visitors then, \
but his window faced the car park. On Sunday he had remarked that she still rushed the slow \
movement, although he had not heard her play it for eleven years, and she had been angry ever since.

The driver considered this while he wiped his fingers. It was six degrees below zero. He pointed \
out that the wood might crack, that the porter would call the police, and that the old man had \
probably said it on purpose. Marit answered that she had thought of all three.

A woman in overalls knocked on the door to ask whether she could start cleaning. He told her that \
the heating made an odd noise, and that he had better take the bus round the block to listen to \
it. The woman looked at the cello, then at the clock above the gate, and said that such noises \
were often hard to find. It might take forty minutes. She would begin with number nineteen.

They drove without lights in the cabin, past the bakery, where someone was already at work, and \
over the bridge. Neither spoke. At the hospital he ignored the stop, crossed the empty car park, \
and halted beneath the only bright window, with the middle doors towards the wall. Then he turned \
the heater up as far as it went, opened the doors, and took out a second orange.

"Not too fast, now," he said.

What kind of person is the driver, and how do we learn it? Then suggest how the story might end."""

CODE: Final = '''\
Our greenhouse is watered by this program.

```python
from dataclasses import dataclass
from statistics import median

MORNING_HOURS = range(5, 9)
LITRES_PER_MINUTE = 7.5


@dataclass
class Bed:
    name: str
    valve: int
    area_m2: float
    target_percent: float
    last_watered_day: int = -1


def moisture(samples: list[float]) -> float | None:
    """A loose probe reads zero, and a flooded one reads far above 100."""
    plausible = [value for value in samples if 2 <= value <= 100]
    return median(plausible) if len(plausible) >= 3 else None


def litres_needed(bed: Bed, percent: float, forecast_celsius: float) -> float:
    deficit = max(0.0, bed.target_percent - percent)
    evaporation = 1.25 if forecast_celsius > 28 else 1.0
    return round(0.4 * deficit * bed.area_m2 * evaporation, 1)


def plan(beds, probes, tank_litres, forecast_celsius, day, hour):
    if hour not in MORNING_HOURS:
        return []
    wishes = []
    for bed in beds:
        percent = moisture(probes.get(bed.name, []))
        if percent is None or bed.last_watered_day == day:
            continue
        wishes.append((litres_needed(bed, percent, forecast_celsius), bed))
    wishes.sort(key=lambda wish: wish[0], reverse=True)
    steps = []
    for litres, bed in wishes:
        if litres > tank_litres:
            break
        tank_litres -= litres
        bed.last_watered_day = day
        steps.append((bed.valve, 60 * litres / LITRES_PER_MINUTE))
    return steps


def run(steps, pump, valves, sleep):
    pump.start()
    for valve, seconds in steps:
        valves.open(valve)
        sleep(seconds)
        valves.close(valve)
    pump.stop()
```

What could go wrong during a hot week while we are away? Answer in plain words, without code.'''

TEXTS: Final = ARTICLE, STORY, CODE


def prompts(socket: Path, model: str, length: int) -> list[list[int]]:
    """Return a prompt of `length` tokens for each text, in the model's chat template if it has one.
    A text loses its beginning, or has the others before it. Raises CoeldError."""

    def tokens_of(text: str) -> list[int]:
        def tokenized(**body: Any) -> list[int]:
            return [*post_json(socket, "/tokenize", body | {"model": model})["tokens"]]

        try:
            return tokenized(messages=[{"role": "user", "content": text}])
        except BadRequest:
            return tokenized(prompt=text)

    turns = (TEXTS[at + 1 :] + TEXTS[: at + 1] for at in range(len(TEXTS)))
    whole = [tokens_of("\n\n".join(texts)) for texts in turns]
    shared = takewhile(lambda tokens: len({*tokens}) == 1, zip(*whole, strict=False))
    opening = [tokens[0] for tokens in shared]
    return [fitted(opening, tokens[len(opening) :], length) for tokens in whole]


def fitted(opening: list[int], rest: list[int], length: int) -> list[int]:
    """Return `length` tokens: the template's opening, up to half of them, and then the end of
    `rest`, which is repeated if it is too short."""
    opening = opening[: length // 2]
    count = length - len(opening)
    return opening + (rest * (1 + count // len(rest)))[-count:]
