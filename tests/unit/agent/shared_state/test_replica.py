"""Stored keys and rows survive upgrades and downgrades, and no older copy gives access back.

`tests/samples/swarm-2` was written by commit cb53671a, and is never regenerated. Its keys protect
nothing. The spare copies were identical, and are made here.
"""

import asyncio
import json
import shutil
import threading
from pathlib import Path

import pytest

from coeld import state_files
from coeld.agent.api.server.keys import Keys
from coeld.agent.joining.roster import Roster
from coeld.agent.repair.file_check import FileCheck
from coeld.agent.shared_state.alias_file import read_aliases
from coeld.agent.shared_state.replica import Replica
from coeld.host.disk_threads import queue_state_write
from coeld.host.pause import Pause
from coeld.host.state_dir import Identity
from coeld.host.versioned import read_versioned
from coeld.store.store import Store
from coeld.swarm.table.key_changes import with_removal
from coeld.swarm.table.replication import with_revoked
from coeld.trust.swarm_key import new_key
from coeld.wire.defaults import Defaults
from coeld.wire.shared_table import local_key_row
from lab.waiting import WAIT_S
from tests.harness.damage import files_in

SAMPLE = Path(__file__).parents[3] / "samples/swarm-2"
SECRETS = json.loads((SAMPLE / "secrets.json").read_text())


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """Returns the state directory after the first start of this version."""
    for name in "state", "store":
        for path in files_in(shutil.copytree(SAMPLE / name, tmp_path / name)):
            shutil.copy(path, state_files.spare_of(path))
    Replica(tmp_path / "state").retry()
    return tmp_path / "state"


def accepted(replica: Replica) -> set[str]:
    return {name for name, key in SECRETS.items() if Keys(replica, share=None).opens(key)}


def save_as_first_release(state: Path, **changes: object) -> None:
    stored = json.loads((state / "swarm.json").read_text()) | changes
    for unknown in "members", "api_keys", "removals":
        del stored[unknown]
    (state / "swarm.json").write_text(json.dumps(stored))


def test_every_file_opens_whole_and_stays_unchanged(state: Path) -> None:
    replica, store, check = Replica(state), Store(state.with_name("store")), FileCheck(fix=True)
    check.state(state)
    check.store(store)
    assert check.damaged == check.repaired == []
    for path in files_in(SAMPLE / "state", SAMPLE / "store"):
        assert (state.parent / path.relative_to(SAMPLE)).read_bytes() == path.read_bytes()
    table, me = replica.table, read_versioned(state / "identity.json", Identity, 1).node
    assert accepted(replica) == {"local", "webui", "owner"}
    assert (table.member(me).name, Roster(state).members[0].name) == ("attic", "kitchen")
    assert [record.state for record in table.tokens] == ["revoked", "valid"]
    assert [(row.name, row.done) for row in table.deletions] == [("old", True), ("old", False)]
    assert (len(table.removals), Pause(state).is_active) == (1, True)
    gone, brief = read_aliases(store)
    assert (gone.target, brief.target, brief.label) == ("", store.manifest("tiny").name, "me/brief")
    assert brief.defaults == Defaults(system="Be brief.", top_k=3)


def test_the_rows_that_the_first_release_drops_come_back(state: Path) -> None:
    before = Replica(state).table
    save_as_first_release(state, tokens=[["0" * 12, 0, 1, "valid", "0" * 32]])
    after = Replica(state).table
    assert (after.api_keys, after.removals) == (before.api_keys, before.removals)
    assert (after.members, after.tokens[0].state) == (before.members, "valid")


def test_they_do_not_come_back_after_a_removal_by_that_release(state: Path) -> None:
    save_as_first_release(state, key=(key := new_key()))
    replica = Replica(state)
    assert (replica.key.key, accepted(replica)) == (key, {"local"})
    assert (state / "access.json.outdated").exists()


def test_files_from_a_backup_undo_no_removal_and_no_revocation(state: Path) -> None:
    replica = Replica(state)
    attic, kitchen = (row.id for row in replica.table.members)
    replica.commit(with_removal(replica.table, replica.key.key, new_key(), [kitchen], [attic]))
    replica.revoke([*replica.table.api_keys, local_key_row("local", replica.local_keys["local"])])
    shutil.copytree(SAMPLE / "state", state, dirs_exist_ok=True)
    restored = Replica(state)
    assert (restored.key, accepted(restored)) == (replica.key, set())


def test_lost_local_keys_work_again_once_the_owner_has_restored_them(state: Path) -> None:
    (state / "keys.json").unlink()
    (replica := Replica(state)).retry()
    assert "local" not in accepted(replica)
    state_files.restore(state / "keys.json")
    replica.retry()
    assert "local" in accepted(replica)


def test_leaving_deletes_every_copy_of_the_key(state: Path) -> None:
    replica = Replica(state)
    key = replica.key.key
    for name in "swarm.json", "access.json":
        state_files.keep(state / name)
    replica.replace_key(None)
    assert [path for path in files_in(state) if key in path.read_text()] == []


def test_what_arrives_while_a_command_waits_for_the_disk_holds_at_once_and_both_are_saved(
    state: Path, monkeypatch
) -> None:
    replica, write = Replica(state, queue_state_write), state_files.write
    keys, began, disk = (
        Keys(replica, lambda: asyncio.sleep(0, [])),
        threading.Event(),
        threading.Event(),
    )

    def stalled(*arguments) -> None:
        began.set()
        assert disk.wait(WAIT_S)
        write(*arguments)

    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            for name in "one", "two":
                group.create_task(keys.add(name))
            await asyncio.to_thread(began.wait, 20)
            revoked = {row.id for row in replica.table.api_keys if row.name == "webui"}
            replica.accept(with_revoked(replica.table, revoked))
            assert keys.names == ["local", "owner"]
            disk.set()

    monkeypatch.setattr(state_files, "write", stalled)
    asyncio.run(main())
    assert keys.names == Keys(Replica(state), None).names == ["local", "one", "owner", "two"]
