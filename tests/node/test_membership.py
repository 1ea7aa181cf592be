"""Machines join, are replaced, move and leave, while the others go on."""

from __future__ import annotations

import asyncio
import errno
import shutil
import sqlite3
import threading
from contextlib import closing
from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from raftcore import Membership, SnapshotMeta
from raftcore.effects import RoleChanged
from raftcore.messages import Removed
from raftcore.storage import WriteAheadLog
from raftcore.types import Role
from raftdjango.applier import Applier
from raftdjango.entries import MEMBERS_LEVEL, Barrier, ChangeMember, HandOver, MemberRole, Restore
from raftdjango.node import process
from raftdjango.node.data_dir import why_it_ended
from raftdjango.node.errors import StartRefused
from raftdjango.node.group import Group
from raftdjango.node.members.versions import versions
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.snapshots import receive
from raftdjango.node.snapshots.receive import SnapshotReceiver
from raftdjango.node.snapshots.uploaded import keep
from raftdjango.wire.peer_pb2 import CopyPart, Join
from tests.api.machines import GROUP, Machines, free_urls, on_machines
from tests.harness import applied_index, damage, dump
from tests.waiting import await_until

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.entries import Body


until = partial(await_until, what="the cluster to change")


def status(machines: Machines, name: str) -> dict[str, Any]:
    return machines.nodes[name].groups[GROUP].status()


def voters(machines: Machines, name: str) -> set[str]:
    """As one node sees them."""
    return {each["id"] for each in status(machines, name)["members"] if each["voter"]}


async def formed(machines: Machines, *names: str, size: int = 3) -> None:
    """Start the first nodes, until machines may join them."""
    nodes = {name: machines.urls[name] for name in names}
    await machines.start(*names, nodes=nodes)
    await until(lambda: all(status(machines, n)["level"] >= MEMBERS_LEVEL for n in names))


async def join(machines: Machines, name: str, *, observer: bool = False) -> None:
    join = Join(url=machines.urls[name], observer=observer)
    await machines.start(name, join=join)


async def start_elsewhere(machines: Machines, name: str) -> None:
    """Start a machine that has a member's name and another address."""
    await machines.start(name, nodes=machines.urls | free_urls(name))


async def change(machines: Machines, name: str, body: Body) -> None:
    """Have an entry applied, by way of one node."""
    settled: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    machines.nodes[name].groups[GROUP].proposals.submit_own(body, settled.set_result)
    assert (await settled).verdict is not None


def members_of(machines: Machines, name: str) -> list[Any]:
    """What a node's database says."""
    with closing(sqlite3.connect(machines.folder / name / "db.sqlite3")) as connection:
        return connection.execute(
            "SELECT node_id, url, role FROM raftdjango_member ORDER BY node_id"
        ).fetchall()


def test_from_one_machine_to_three_and_back(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        for size, name in enumerate(("n2", "n3"), 2):
            await join(machines, name)
            await until(lambda: len(voters(machines, "n1")) == size)  # noqa: B023
            await until(lambda: status(machines, name)["ready"])  # noqa: B023
        await until(lambda: voters(machines, "n3") == {"n1", "n2", "n3"})
        await machines.stop("n1")
        await until(lambda: status(machines, "n3")["leader"] in {"n2", "n3"})
        await machines.start("n1")
        await until(lambda: status(machines, "n1")["ready"])
        for leaving in ("n3", "n2"):
            member = machines.nodes[leaving].groups[GROUP].state.node_id
            await change(machines, "n1", ChangeMember(member, role=MemberRole.LEAVING))
            await until(lambda: leaving not in voters(machines, "n1"))  # noqa: B023
            await until(lambda: "was removed" in machines.nodes[leaving].failure)  # noqa: B023
        await until(lambda: status(machines, "n1")["leader"] == "n1")
        await until(lambda: len(members_of(machines, "n1")) == 1)

    on_machines(tmp_path, scenario)


def test_a_machine_that_lost_its_disk_comes_back_under_its_name(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await machines.wipe("n2")
        await join(machines, "n2")
        await until(lambda: status(machines, "n2")["ready"])
        await until(lambda: voters(machines, "n1") == {"n1", "n2", "n3"})
        await until(lambda: len(members_of(machines, "n1")) == 3)
        member = machines.nodes["n2"].groups[GROUP].state.node_id
        assert member.startswith("n2@")
        assert members_of(machines, "n1")[1][0] == member
        # It is a member like any other, also after a restart without the flag.
        await machines.stop("n2", "n3")
        await machines.start("n2")
        await until(lambda: status(machines, "n2")["ready"])
        # Its users know it by that name alone.
        group = machines.nodes["n2"].groups[GROUP]
        group.faults.leave_service("its database differs")
        refused: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        group.proposals.submit_own(HandOver(to="n1"), refused.set_result)
        assert "on node n2 its database differs" in (await refused).message

    on_machines(tmp_path, scenario)


@pytest.mark.parametrize("replaces", [False, True], ids=["a new name", "a lost machine's name"])
def test_a_member_that_missed_a_join_votes_for_the_new_machine(
    tmp_path: Path, replaces: bool
) -> None:
    """The two are all that is left, and a majority."""

    async def scenario(machines: Machines) -> None:
        machines.urls = free_urls("n1", "n2", "n3", "n4")
        await formed(machines, "n1", "n2", "n3")
        await until(machines.bound)
        await machines.stop("n3")
        await join(machines, "n4")
        await until(lambda: "n4" in voters(machines, "n1"))

        async def remove(name: str) -> None:
            member = machines.nodes[name].groups[GROUP].state.node_id
            await change(machines, "n1", ChangeMember(member, role=MemberRole.LEAVING))
            await until(lambda: len(members_of(machines, "n1")) == 3)
            await machines.wipe(name)

        await remove("n2")
        if replaces:
            await join(machines, "n2")
            await until(lambda: "n2" in voters(machines, "n1"))
            await remove("n4")
        await machines.stop("n1")
        await machines.start("n3", nodes={name: machines.urls[name] for name in ("n1", "n2", "n3")})
        await until(lambda: status(machines, "n3")["ready"])
        assert voters(machines, "n3") == {"n1", "n3", "n2" if replaces else "n4"}

    on_machines(tmp_path, scenario)


def test_the_first_machine_takes_a_copy_from_members_that_its_settings_lack(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        await join(machines, "n2")
        await until(lambda: voters(machines, "n1") == {"n1", "n2"})
        groups = machines.nodes["n1"].groups
        before = groups[GROUP]
        before.fetch_snapshot()
        await until(lambda: groups[GROUP] is not before and status(machines, "n1")["ready"])

    on_machines(tmp_path, scenario)


def held_fetch():
    """A `SnapshotReceiver.fetch` that says when its copy is here, and then waits to be told to go on."""
    fetch, is_here, go_on = SnapshotReceiver.fetch, threading.Event(), threading.Event()

    def slow_fetch(self):
        fetched = fetch(self)
        is_here.set()
        assert go_on.wait(60)
        return fetched

    return slow_fetch, is_here, go_on


@pytest.mark.parametrize("unapplied", [0, 1])
def test_a_copy_does_not_take_the_database_back_in_time(tmp_path, monkeypatch, unapplied):
    """The node goes on applying entries while the copy comes. Those behind may never be committed."""
    install, installed = SnapshotReceiver.install, []
    slow_fetch, is_here, go_on = held_fetch()
    database = tmp_path / "n2" / "db.sqlite3"

    def noted_install(self, shown, **options):
        before, index = dump(database), applied_index(database)
        install(self, shown - unapplied, **options)
        installed.append((index - applied_index(database), dump(database) == before))

    async def scenario(machines):
        await formed(machines, "n1", "n2")
        monkeypatch.setattr(SnapshotReceiver, "fetch", slow_fetch)
        monkeypatch.setattr(SnapshotReceiver, "install", noted_install)
        before = machines.nodes["n2"].groups[GROUP]
        before.fetch_snapshot()
        await until(is_here.is_set)
        for _ in range(3):
            await change(machines, "n2", Barrier())
        go_on.set()
        await until(lambda: machines.nodes["n2"].groups[GROUP] is not before)
        await until(lambda: status(machines, "n2")["ready"])

    on_machines(tmp_path, scenario)
    assert installed == [(unapplied, not unapplied)]
    assert not list(tmp_path.glob("n2/**/copy.taken*"))


def test_a_copy_from_before_a_restore_is_dropped_for_a_newer_one(tmp_path, monkeypatch):
    """The restore's file is gone once the node has applied it, so the copy cannot catch up."""
    install, steps = SnapshotReceiver.install, []
    slow_fetch, is_here, go_on = held_fetch()
    database, digest = tmp_path / "n2" / "db.sqlite3", b"d" * 32

    def noted_install(self, shown, **options):
        install(self, shown, **options)
        steps.append(applied_index(database) - shown)

    async def scenario(machines):
        await formed(machines, "n1", "n2")
        monkeypatch.setattr(SnapshotReceiver, "fetch", slow_fetch)
        monkeypatch.setattr(SnapshotReceiver, "install", noted_install)
        with closing(sqlite3.connect(database, isolation_level=None)) as shell:
            machines.nodes["n2"].groups[GROUP].verifier.resync()
            await until(is_here.is_set)
            for name in ("n1", "n2"):
                folder = machines.nodes[name].groups[GROUP].uploads._folder
                folder.mkdir()
                with closing(sqlite3.connect(folder / "new")) as new:
                    new.execute("CREATE TABLE restored (id INTEGER PRIMARY KEY)")
                keep(folder / "new", digest, until_ms=2**62)
            await change(machines, "n2", Restore(digest))
            go_on.set()
            await until(lambda: status(machines, "n2")["ready"])
            assert shell.execute("SELECT count(*) FROM restored").fetchall() == [(0,)]

    on_machines(tmp_path, scenario)
    assert len(steps) == 2
    assert min(steps) >= 0


@pytest.mark.parametrize("resync", [False, True])
def test_the_database_stays_open_for_an_entry_that_takes_long(tmp_path, monkeypatch, resync):
    """To close a connection that another thread uses crashes the process."""
    apply_batch, fetch = Applier.apply_batch, SnapshotReceiver.fetch
    fetched, begun, go_on, applied = threading.Event(), threading.Event(), threading.Event(), []

    def slow_fetch(self):
        fetch(self)
        fetched.set()
        return begun.wait(60)

    def slowly(applier, entries):
        begun.set()
        assert go_on.wait(60)
        applied.extend(done := apply_batch(applier, entries))
        return done

    async def scenario(machines):
        await formed(machines, "n1", "n2")
        monkeypatch.setattr("raftdjango.node.group.JOIN_S", 0.1)
        monkeypatch.setattr(SnapshotReceiver, "fetch", slow_fetch)
        before = machines.nodes["n2"].groups[GROUP]
        if resync:
            before.verifier.resync()
            await until(fetched.is_set)
        applier = before.opened.applier
        applier.apply_at_once, applier.apply_batch = lambda _: None, partial(slowly, applier)
        await change(machines, "n1", Barrier())
        await until(begun.is_set)
        await (until(lambda: before._closed) if resync else machines.stop("n2"))
        await asyncio.sleep(0.2)
        assert not resync or machines.nodes["n2"].groups[GROUP] is before
        go_on.set()
        await until(lambda: applied)
        if resync:
            await until(lambda: status(machines, "n2")["from_copy"])

    on_machines(tmp_path, scenario)


@pytest.mark.parametrize("gives_way", [False, True])
def test_a_copy_asks_for_the_write_lock(tmp_path, monkeypatch, caplog, gives_way):
    monkeypatch.setattr(receive, "LOCK_WAIT_S", 0.1)

    async def scenario(machines):
        await formed(machines, "n1", "n2")
        before = machines.nodes["n2"].groups[GROUP]
        with closing(sqlite3.connect(before.opened.database, isolation_level=None)) as shell:
            shell.execute("BEGIN IMMEDIATE")
            before.verifier.resync()
            await until(lambda: "keeps its write lock" in caplog.text)
            if not gives_way:
                await machines.stop("n2")
                return
        await until(lambda: status(machines, "n2")["from_copy"])

    on_machines(tmp_path, scenario)


def test_a_join_that_was_interrupted_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the machine was let in, and started again without the flag."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2")
        full = sqlite3.OperationalError("database or disk is full")
        with monkeypatch.context() as patch, pytest.raises(StartRefused, match="disk is full"):
            patch.setattr(SnapshotReceiver, "install", mock.Mock(side_effect=full))
            await join(machines, "n3")
        await machines.start("n3")
        await until(lambda: voters(machines, "n1") == {"n1", "n2", "n3"})

    on_machines(tmp_path, scenario)


@pytest.mark.parametrize("place", ["the copy", "the database", "the log"])
def test_a_disk_that_is_full_while_a_member_takes_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, place: str
) -> None:
    """Once. The node goes on by itself."""
    full = OSError(errno.ENOSPC, "No space left on device")
    methods = {
        "the copy": (receive, "decode_snapshot_meta"),
        "the database": (receive, "open_database"),
        "the log": (process, "open_group"),
    }
    module, name = methods[place]
    method = getattr(module, name)

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2")
        before = machines.nodes["n2"].groups[GROUP]
        once = mock.Mock(side_effect=chain([full], repeat(mock.DEFAULT)), wraps=method)
        monkeypatch.setattr(module, name, once)
        before.fetch_snapshot()
        await until(lambda: "disk is full" in caplog.text)
        await until(lambda: machines.nodes["n2"].groups[GROUP] is not before)
        await until(lambda: status(machines, "n2")["ready"])
        assert once.call_count > 1
        assert not machines.nodes["n2"].failure

    on_machines(tmp_path, scenario)


def test_a_database_file_is_not_joined_over(tmp_path: Path) -> None:
    """That of a machine whose `DATA_DIR` alone was lost, or of another cluster."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        await machines.stop("n1")
        shutil.rmtree(machines.folder / "n1" / "raft")
        with pytest.raises(StartRefused, match=r"move .* away and start with: .* --join"):
            await join(machines, "n1")

    on_machines(tmp_path, scenario)


def without_database(machine: Path, *, compacted: bool) -> None:
    """Lose a stopped machine's database file; its log may have lost its beginning before."""
    for file in machine.glob("db.sqlite3*"):
        file.unlink()
    if compacted:
        with closing(WriteAheadLog.open(machine / "raft" / GROUP / "log")) as log:
            last = log.last_index
            log.compact(SnapshotMeta(last, log.term(last), 0, Membership(frozenset({"n1"}))), last)


@pytest.mark.parametrize("lost", ["nothing", "database", "database and beginning of the log"])
def test_a_machine_that_was_removed_while_it_was_away(tmp_path: Path, lost: str) -> None:
    """Its raftnode ends and says why, as it would have if it had run."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await until(machines.bound)
        await machines.stop("n3")
        await change(machines, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
        await until(lambda: len(members_of(machines, "n1")) == len(members_of(machines, "n2")) == 2)
        if lost != "nothing":
            without_database(machines.folder / "n3", compacted="log" in lost)
        await machines.start("n3")
        await until(lambda: "was removed" in machines.nodes["n3"].failure)
        await machines.stop("n3")
        # For `raftctl status`, which finds no raftnode there.
        assert "was removed" in why_it_ended(machines.folder / "n3" / "raft")

    on_machines(tmp_path, scenario)


def test_the_end_of_a_former_member_is_not_its_successor_s(tmp_path: Path) -> None:
    """Both have one name, and the successor waits already when the former one is removed."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await until(machines.bound)
        await machines.wipe("n3")
        await start_elsewhere(machines, "n3")
        await until(lambda: "raftctl replace n3" in status(machines, "n3")["not_ready_reason"])
        group = machines.nodes["n3"].groups[GROUP]
        group.state.core.receive(Removed(group.state.term, "n1"), monotonic_ms())
        assert group.state.core.removed
        await asyncio.sleep(1.5)
        assert not machines.nodes["n3"].failure
        await change(machines, "n1", ChangeMember("n3@", "http://n3", role=MemberRole.EXPECTED))
        await until(lambda: voters(machines, "n1") == {"n1", "n2", "n3"})

    on_machines(tmp_path, scenario)


def test_a_name_that_answers_is_not_taken(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2")
        folder, machines.folder = machines.folder, machines.folder / "other"
        machines.folder.mkdir()
        second = {**machines.urls, **free_urls("n2")}
        n2 = machines.nodes.pop("n2")
        starting = asyncio.ensure_future(
            machines.start("n2", nodes=second, join=Join(url=second["n2"]))
        )
        await until(lambda: "n2 is a member already and answers at" in caplog.text)
        starting.cancel()
        machines.folder, machines.nodes["n2"] = folder, n2

    on_machines(tmp_path, scenario)


def test_a_machine_moves(tmp_path: Path) -> None:
    """To another address, which the others' settings do not have."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await machines.stop("n3")
        moved = {**machines.urls, **free_urls("n3")}
        await machines.start("n3", nodes=moved)
        await until(lambda: status(machines, "n3")["ready"])
        await until(lambda: members_of(machines, "n1")[2][1] == moved["n3"])
        await machines.stop("n2")
        await until(lambda: status(machines, "n1")["ready"])
        await change(machines, "n1", HandOver("n3"))
        await until(lambda: status(machines, "n1")["leader"] == "n3")
        await change(machines, "n1", ChangeMember("n2", url=machines.urls["n2"]))

    on_machines(tmp_path, scenario)


def test_all_machines_move_at_once(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await machines.stop()
        machines.urls = free_urls("n1", "n2", "n3")
        await machines.start("n1", "n2", "n3")
        await until(lambda: all(status(machines, name)["ready"] for name in machines.nodes))
        urls = [(name, url, int(MemberRole.VOTER)) for name, url in machines.urls.items()]
        await until(lambda: members_of(machines, "n1") == urls)

    on_machines(tmp_path, scenario)


def test_an_empty_machine_joins_by_itself_unless_it_was_removed(tmp_path: Path) -> None:
    """It is started as the first nodes were, without a word of joining."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2")
        await machines.start("n3")
        await until(lambda: voters(machines, "n1") == {"n1", "n2", "n3"})
        member = machines.nodes["n3"].groups[GROUP].state.node_id
        await change(machines, "n1", ChangeMember(member, role=MemberRole.LEAVING))
        await until(lambda: len(members_of(machines, "n1")) == 2)
        await machines.wipe("n3")
        await machines.start("n3")
        await until(lambda: "n3 was removed" in status(machines, "n3")["not_ready_reason"])
        assert len(members_of(machines, "n1")) == 2
        await change(machines, "n1", ChangeMember("n3@", role=MemberRole.EXPECTED))
        await until(lambda: status(machines, "n3")["ready"])

    on_machines(tmp_path, scenario)


def test_an_observer_has_the_data_and_no_vote(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2")
        await join(machines, "n3", observer=True)
        await until(lambda: status(machines, "n3")["ready"])
        # Its successor is an observer, too, although no option says so.
        await machines.wipe("n3")
        await machines.start("n3")
        await until(lambda: status(machines, "n3")["ready"])
        await until(lambda: len(members_of(machines, "n1")) == 3)
        assert members_of(machines, "n1")[2][2] == MemberRole.OBSERVER
        assert voters(machines, "n1") == {"n1", "n2"}
        member = machines.nodes["n3"].groups[GROUP].state.node_id
        await change(machines, "n2", ChangeMember(member, role=MemberRole.VOTER))
        await until(lambda: voters(machines, "n1") == {"n1", "n2", "n3"})

    on_machines(tmp_path, scenario)


def test_an_observer_notices_an_outage(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        await join(machines, "n2", observer=True)
        await until(lambda: status(machines, "n2")["ready"])
        await machines.stop("n1")
        machines.nodes["n2"].groups[GROUP].state.outage_s = 0
        await until(lambda: status(machines, "n2")["read_only"])
        assert not status(machines, "n2")["ready"]
        assert status(machines, "n2")["may_serve_reads"]
        await machines.start("n1", nodes={"n1": machines.urls["n1"]})
        await until(lambda: status(machines, "n2")["ready"])

    on_machines(tmp_path, scenario)


def test_an_observer_with_a_damaged_log_returns_as_one_unless_it_was_removed(
    tmp_path: Path,
) -> None:
    """Only the others know its role, since its database is lost, too."""

    async def damaged_start(machines: Machines) -> None:
        without_database(tmp_path / "n3", compacted=False)
        damage.remove_all_segments(tmp_path / "n3" / "raft" / GROUP / "log")
        await machines.start("n3")

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        await join(machines, "n3", observer=True)
        await machines.stop("n3")
        await damaged_start(machines)
        await until(lambda: GROUP in machines.nodes["n3"].groups)
        await until(lambda: status(machines, "n3")["ready"])
        member = machines.nodes["n3"].groups[GROUP].state.node_id
        assert machines.nodes["n1"].groups[GROUP].roster.rows[member].role is MemberRole.OBSERVER

        await machines.stop("n3")
        await change(machines, "n1", ChangeMember(member, role=MemberRole.LEAVING))
        await damaged_start(machines)
        standby = machines.nodes["n3"].standbys[GROUP]
        await until(lambda: "n3 was removed" in standby.status()["not_ready_reason"])

    on_machines(tmp_path, scenario)


def test_one_that_the_others_need_is_not_removed(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await machines.stop("n2")
        await until(lambda: status(machines, "n1")["leader"] in {"n1", "n3"})
        await change(machines, "n1", ChangeMember("n3", role=MemberRole.LEAVING))
        await asyncio.sleep(2)
        assert voters(machines, "n1") == {"n1", "n2", "n3"}, "n1 alone would be no majority"
        await machines.start("n2")
        await until(lambda: voters(machines, "n1") == {"n1", "n2"})

    on_machines(tmp_path, scenario)


def test_a_machine_that_can_call_and_not_be_called(tmp_path: Path) -> None:
    """As behind a firewall; whether it leads or follows, all can write."""

    async def scenario(machines: Machines) -> None:
        inside = machines.urls["n1"].removeprefix("http://")
        machines.urls.update(free_urls("n1"))
        await machines.start("n1", listen=inside)
        await machines.start("n2", "n3")
        await until(lambda: all(status(machines, name)["ready"] for name in machines.nodes))
        await until(lambda: status(machines, "n1")["level"] >= MEMBERS_LEVEL)
        for leader in ("n1", "n2"):
            # The offer is withdrawn if n1 does not call within an election timeout.
            while status(machines, "n3")["leader"] != leader:
                await change(machines, "n3", HandOver(leader))
                await asyncio.sleep(0.5)
            for name in machines.nodes:
                await change(machines, name, ChangeMember("n4@", role=MemberRole.GONE))

    on_machines(tmp_path, scenario)


def test_other_versions_are_told(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """To both machines, with what they mean."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        old = {**versions(), "SQLite": "3.7.17", "raftdjango": "0.0.1"}
        with mock.patch("raftdjango.node.snapshots.receive.versions", return_value=old):
            await join(machines, "n2")
        assert "n2 has SQLite 3.7.17, and this machine" in caplog.text
        assert "before the next migration" in caplog.text

    on_machines(tmp_path, scenario)


def test_a_release_that_does_not_know_the_cluster_s_level_is_not_let_in(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1")
        machines.nodes["n1"].groups[GROUP].state.level += 1
        joining = asyncio.ensure_future(join(machines, "n2"))
        await until(lambda: "install the one that the members have" in caplog.text)
        joining.cancel()

    on_machines(tmp_path, scenario)


@pytest.mark.parametrize(
    ("cluster_id", "leader", "theirs", "ends"),
    [(b"c", None, 9, True), (b"c", None, 4, False), (b"", None, 9, False), (b"c", "n1", 9, False)],
)
def test_a_removed_node_ends_however_far_its_own_database_is_behind(
    cluster_id, leader, theirs, ends
):
    """Unless the other one is behind it, there is no cluster yet, or a leader has it as a member."""
    told = []
    group = SimpleNamespace(
        opened=SimpleNamespace(identity=SimpleNamespace(cluster_id=cluster_id)),
        state=SimpleNamespace(leader=leader, applied_index=5),
        roster=SimpleNamespace(removed="removed"),
        _fail_node=told.append,
    )
    Group._on_not_member(group, theirs)
    assert told == ["removed"] * ends


def test_a_machine_that_waits_to_be_let_in_says_so_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It hears the leader now and then, which is worth no line each time."""

    async def scenario(machines: Machines) -> None:
        await formed(machines, "n1", "n2", "n3")
        await machines.wipe("n3")
        await start_elsewhere(machines, "n3")
        group = machines.nodes["n3"].groups[GROUP]
        await until(lambda: group.roster.is_left_out)
        await until(lambda: "manage.py raftctl replace n3" in caplog.text)
        assert "no cluster" in group.verifier.answer(CopyPart(resync=True)).refusal
        caplog.clear()
        for leader in ("n1", None, "n2", None):
            group.raft_loop._on_role(RoleChanged(Role.FOLLOWER, 100, leader))
        assert not [each for each in caplog.records if "in term 100" in each.getMessage()]

    with caplog.at_level("INFO", logger="raftdjango.node"):
        on_machines(tmp_path, scenario)
