"""A manifest that no checksum vouches for never displaces the swarm's model."""

from random import Random

from msgspec.structs import replace

from coeld.swarm.update.conflicts import (
    INCUMBENT_S,
    ManifestStanding,
    is_accepted,
    served_models,
    standing,
)
from coeld.wire.demand import Installed, Release


def model(rng, version=1, **fields):
    return Installed("m", Release(version, rng.randbytes(32).hex()), **fields)


def test_a_returning_device_ends_with_the_swarms_model_whatever_its_hash_and_version():
    for seed in range(300):
        rng = Random(seed)
        good = model(rng, rng.randint(1, 3))
        bad = model(rng, rng.randint(1, 3), unconfirmed=True)
        running = [replace(good, unconfirmed=rng.random() < 0.7) for _ in range(rng.randint(1, 3))]
        devices = [bad, *running]
        for at in rng.sample(range(len(devices)), len(devices)) * 2:
            own, others = devices[at], devices[:at] + devices[at + 1 :]
            served = served_models([own, *others])["m"]
            if own != bad:
                assert served.release == good.release, seed
                assert not is_accepted(bad.release, served, [bad]), seed
            if own.unconfirmed:
                judged = standing(own, served, others, INCUMBENT_S if at else 0)
                assert own != bad or judged in (
                    ManifestStanding.DISPUTED,
                    ManifestStanding.OVERRULED,
                ), seed
                if judged in (ManifestStanding.CONFIRMED, ManifestStanding.OVERRULED):
                    devices[at] = replace(served, unconfirmed=False)
        assert devices == [good] * len(devices), seed


def test_an_update_by_an_earlier_release_is_still_rolled_out():
    rng = Random(0)
    for unconfirmed in True, False:
        old = model(rng, unconfirmed=unconfirmed)
        new = model(rng, 2, replaces=(old.release.model,), unconfirmed=True)
        assert served_models([old, new]) == served_models([new, old]) == {"m": new}
        assert is_accepted(new.release, new, [new])
        assert (
            standing(old, new, [new], 0)
            is standing(new, new, [old], 0)
            is ManifestStanding.UNCHALLENGED
        )
