"""Words which members have a wrong clock; see coeld.swarm.perception.clocks. No I/O."""

from collections.abc import Iterator
from typing import Final

from coeld.diagnosis.devices import name_or_id, names_text, present
from coeld.units import duration_text
from coeld.wire.status import DaemonStatus

SET_CLOCK: Final = "`sudo timedatectl set-ntp true`"


def wrong_clocks(status: DaemonStatus) -> Iterator[str]:
    """Yield a sentence if clocks disagree. It blames only a minority: otherwise nobody knows which
    clock is right."""
    devices = present(status)
    odd = [one for one in devices if one.clock_ahead_s]
    if len(odd) == 1 and devices[2:]:
        lead_s = odd[0].clock_ahead_s
        how = f"{duration_text(abs(lead_s))} {'ahead of' if lead_s > 0 else 'behind'}"
        yield f"The clock of {name_or_id(odd[0])} is {how} the others: run {SET_CLOCK} there."
    elif odd and 2 * len(odd) < len(devices):
        yield f"The clocks of {names_text(odd)} are far from the others: run {SET_CLOCK} there."
    elif odd[1:]:
        span = duration_text(max(abs(one.clock_ahead_s) for one in odd))
        yield (
            f"The clocks of {names_text(odd)} differ by {span}: run {SET_CLOCK} where `date` is "
            "wrong."
        )
