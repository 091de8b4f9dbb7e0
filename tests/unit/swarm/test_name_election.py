"""One healthy device holds the swarm's name, and none takes it from another swarm."""

from random import Random

import pytest
from msgspec import structs

from coeld.swarm.perception.members import Member
from coeld.swarm.perception.name_election import ESTABLISHED_RIVAL_S, NEW_RIVAL_S, NameElection
from coeld.wire.records import ALIVE, DEAD, SUSPECT, DeviceRecord, NameClaim

NAME = "coeld.local"


def device(number, can_answer=True, holds=False, name=NAME):
    claim = NameClaim(name, f"10.0.0.{number}", can_answer, holds)
    return DeviceRecord(f"{number:016x}", 1, 1, name_claim=claim)


def member(record, status=ALIVE):
    return Member(record.origin, 1, 1, status, 0.0, 0.0, record=record)


@pytest.mark.parametrize("seed", range(30))
def test_from_any_state_one_of_the_healthiest_devices_ends_up_with_the_name(seed):
    rng = Random(seed)
    swarm = {n: device(n, rng.random() < 0.5, rng.random() < 0.5) for n in range(4)}
    swarm[4] = device(4, name="")
    gone = [member(device(9, holds=True), rng.choice((SUSPECT, DEAD)))]
    for number in rng.sample(range(5), 5):
        me, others = swarm[number], [member(one) for n, one in swarm.items() if n != number]
        holds = NameElection(NAME, "", 0.0).decide(me, others + gone, 0.0)
        swarm[number] = structs.replace(me, name_claim=me.name_claim._replace(holds=holds))
    (holder,) = (one.name_claim for one in swarm.values() if one.name_claim.holds)
    assert holder.name == NAME
    assert holder.can_answer == any(swarm[n].name_claim.can_answer for n in range(4))


def test_a_device_that_returns_leaves_the_name_where_it_is():
    election, me, holder = NameElection(NAME, "", 0.0), device(2), device(1, holds=True)
    election.heard("10.0.0.1", me, [], 0.0)
    assert not election.decide(me, [], 1.0)
    assert not election.decide(me, [member(holder)], 2.0)
    assert election.decide(me, [member(holder, SUSPECT)], 3.0)


def test_another_swarm_keeps_its_name_during_a_reboot_but_not_for_ever():
    election, me = NameElection(NAME, "", 0.0), device(2)
    for now in (0.0, NEW_RIVAL_S):
        election.heard("10.0.0.1", me, [], now)
    for each in (election, NameElection(NAME, "10.0.0.1", NEW_RIVAL_S)):
        assert not each.decide(me, [], ESTABLISHED_RIVAL_S)
        assert each.decide(me, [], 2 * ESTABLISHED_RIVAL_S)


@pytest.mark.parametrize(("ours", "theirs", "keeps"), [(1, 2, False), (2, 1, True)])
def test_of_two_swarms_that_both_hold_the_name_one_gives_way(ours, theirs, keeps):
    election, me = NameElection(NAME, "", 0.0), device(ours, holds=True)
    election.heard(f"10.0.0.{theirs}", me, [], 0.0)
    assert election.decide(me, [], 0.0) == keeps
