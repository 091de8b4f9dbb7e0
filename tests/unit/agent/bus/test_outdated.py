"""Nothing of a member below the lowest level reaches the node, until that member is upgraded."""

from coeld.agent.bus.outdated import OutdatedMembers
from coeld.wire.foreign import ForeignSender
from coeld.wire.messages import Beat, Delta, SyncRequest
from coeld.wire.records import ALIVE, LEVEL, VERSION, DeviceRecord, MemberEntry

OLD, RELAY = "a" * 16, "b" * 16
OLD_RECORD = DeviceRecord(OLD, 3, 1, "attic", coeld_version="0.5.0", level=0)
RELAY_RECORD = DeviceRecord(RELAY, 1, 1, "kitchen", level=LEVEL)
NAMED = ForeignSender(VERSION, "attic", "0.5.0")


def beat(sender: str, incarnation: int, *news: MemberEntry) -> Beat:
    return Beat("home", sender, incarnation, 1, 1, "", news)


def test_its_own_messages_are_named_until_its_next_incarnation() -> None:
    members = OutdatedMembers()
    for message in Delta("home", OLD, 3, (OLD_RECORD,)), beat(OLD, 3), SyncRequest("home", OLD, 3):
        assert members.sift(message) == NAMED
    assert members.sift(beat(OLD, 4)) == beat(OLD, 4)


def test_what_another_member_relays_of_it_is_left_out() -> None:
    members = OutdatedMembers()
    relayed = Delta("home", RELAY, 1, (OLD_RECORD, RELAY_RECORD))
    assert members.sift(relayed) == Delta("home", RELAY, 1, (RELAY_RECORD,))
    old, other = MemberEntry(OLD, 3, 1, 9, ALIVE), MemberEntry("c" * 16, 3, 1, 9, ALIVE)
    assert members.sift(beat(RELAY, 1, old, other)) == beat(RELAY, 1, other)
    assert members.sift(beat(OLD, 3)) == NAMED
