"""Following the next step of each problem leads to a healthy cluster.

A case causes the problem, yields the affected machine and an excerpt of the advice, and then
follows the advice. A problem that needs real files, sockets or processes, or a different cluster
topology, has a test that `carries_out` its advice instead.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from dataclasses import replace
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
from django.db import OperationalError

from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.entries import Compare, Restore
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.database import corruption
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.errors import StartupError
from raftdjango.node.link.client import UNKNOWN_GROUP
from raftdjango.node.problems import ProblemKind, Severity
from raftdjango.node.raft import log_writer
from raftdjango.ops.repair.resync import resync
from tests.raftdjango.node.guards.cloned_disks import copy_of
from tests.raftdjango.node.guards.lost_writes import lose_writes, take_kept_rows
from tests.raftdjango.node.link.http.certificates import issue
from tests.raftdjango.node.members.node_lists import run_alone, set_nodes
from tests.raftdjango.node.raft.stuck import entries as stuck
from tests.raftdjango.node.status import summary_cases
from tests.support import harness
from tests.support.advice import TESTS, await_health, await_problem, carries_out
from tests.support.node.members import change, expect, transfer, wipe
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, lock, make_table, write
from tests.support.node.notes import await_reason
from tests.support.node.one_node import OneNode
from tests.support.node.replicas import not_applying
from tests.support.simulated_nodes import files
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.simulated_nodes.network import SimulatedLink
from tests.support.simulated_nodes.set_aside import set_aside
from tests.support.waiting import wait_until, wait_while

pytestmark = pytest.mark.extended

failing = stuck.failing
CASES = {}
ELSEWHERE = (
    "tests.system.archive.test_accidents",
    "tests.system.archive.test_missing_writes",
    "tests.system.archive.test_nodes",
    "tests.system.archive.test_rehearsal",
    "tests.raftdjango.node.database.test_reader_drain",
    "tests.raftdjango.node.database.test_stale_indexes",
    "tests.raftdjango.node.database.test_syncing",
    "tests.raftdjango.node.members.test_removal",
    "tests.raftdjango.node.raft.test_faults",
    "tests.raftdjango.node.write_lock.test_slow_machines",
)
"""The other modules with a test that `carries_out` advice."""
NOT_SHOWN = {
    ProblemKind.REAPPLYING: "it only keeps pages from being served",
    ProblemKind.LEFT_BEHIND: "it only keeps pages from being served",
    ProblemKind.SUSPECT: "it only keeps snapshots from being served",
    ProblemKind.EVICTED: "the database is closed at once: see test_removal.py",
    ProblemKind.UNKNOWN: "it only stands for the codes of newer releases",
}
READ_THE_LOG = "If the problem persists, check the raftnode's log on the affected machine."


def case(*kinds):
    def register(function):
        CASES.update({(kind, function.__name__): function for kind in kinds})
        return function

    return register


def raftctl_resync(cluster, name):
    timeouts = {"timeout_s": NODE_TIMEOUT_S, "copy_timeout_s": NODE_TIMEOUT_S}
    run_command(cluster["n3"], resync, GROUP, name, **timeouts)


@case(ProblemKind.LOST_WRITES)
def a_disk_is_rolled_back(cluster, patch):
    lose_writes(cluster)
    cluster.kill("n1")
    cluster.start("n1")
    yield "n1", "'manage.py raftctl resync n1'."
    raftctl_resync(cluster, "n1")
    take_kept_rows(cluster)


@case(ProblemKind.KEPT_WRITES)
def a_member_with_lost_writes_is_resynced(cluster, patch):
    lose_writes(cluster)
    cluster.kill("n1")
    await_reason(cluster.start("n1"), "n1", "that the cluster has lost")
    raftctl_resync(cluster, "n1")
    yield "n1", "move the file to another directory."
    take_kept_rows(cluster)  # cluster/test_accidents.py runs the restore.


@case(ProblemKind.DISK_FULL)
def the_disk_is_full(cluster, patch):
    free = cluster["n2"].free_bytes
    cluster["n2"].free_bytes = 0
    write(cluster, cluster.client("n1"), 1)
    yield "n2", "Free up disk space on the affected machine."
    cluster["n2"].free_bytes = free


@case(ProblemKind.DISK_LOW)
def the_disk_is_nearly_full(cluster, patch):
    free = cluster["n2"].free_bytes
    cluster["n2"].free_bytes = 1 << 20
    yield "n2", "Free up disk space on the affected machine."
    cluster["n2"].free_bytes = free


@case(ProblemKind.DAMAGED)
def the_database_is_deleted_while_no_copy_can_come(cluster, patch):
    cluster.network.isolate("n2")
    cluster.lose_database("n2")
    yield "n2", READ_THE_LOG
    wait_until(lambda: "Could not download a snapshot" in cluster.log_of("n2"), "the cause")
    cluster.network.heal()


@case(ProblemKind.MAY_BE_DAMAGED)
def corruption_was_reported_before_a_start(cluster, patch):
    cluster.kill("n2")
    report_corruption(cluster.settings("n2").group_dir(GROUP))
    ends = Event()
    patch.setattr(corruption, "find_corruption", lambda *_, **__: ends.wait() and "")
    cluster.start("n2")
    yield "n2", READ_THE_LOG
    ends.set()


@case(ProblemKind.STOPPING)
def a_stop_waits_for_a_write(cluster, patch):
    with not_applying(cluster, "n2"):
        cluster.begin(write, cluster, cluster.client("n2"), 1)
        wait_until(lambda: cluster.status("n2")["queues"]["proposals"], "the proposal")
        cluster["n2"].stop()
        yield "n2", READ_THE_LOG
    cluster.await_end("n2")
    cluster.start("n2")


def stop_applying(cluster):
    cluster["n2"].before_applying = mock.Mock(side_effect=EnvironmentFault("disk I/O error"))
    write(cluster, cluster.client("n1"), 1)


@case(ProblemKind.STOPPED_APPLYING)
def the_applier_fails_and_is_restarted(cluster, patch):
    stop_applying(cluster)
    yield "n2", "Fix the cause and restart the raftnode"
    cluster["n2"].before_applying = None
    cluster.stop("n2")
    cluster.start("n2")


@case(ProblemKind.STOPPED_APPLYING)
def the_applier_fails_and_is_resynced(cluster, patch):
    stop_applying(cluster)
    yield "n2", "raftctl resync n2"
    cluster["n2"].before_applying = None
    raftctl_resync(cluster, "n2")


@case(ProblemKind.LACKS_RESTORED_FILE)
def a_member_was_away_when_a_file_was_restored(cluster, patch):
    patch.setattr(UploadedFiles, "find", files.found)
    cluster.kill()
    cluster.start().leader()
    comes = Event()
    cluster.network.carry_answer = lambda sender, to, answer: comes.wait() and answer
    change(cluster, "n1", Restore(b"n2 ".ljust(files.DIGEST_BYTES)))
    yield "n2", "download a snapshot from a member that has applied the restore."
    comes.set()


@case(ProblemKind.YIELDS, ProblemKind.OTHER_CLUSTER)
def a_machine_has_run_alone(cluster, patch):
    for key in (1, 2):
        write(cluster, cluster.client("n1"), key)
    cluster.add("n4")
    run_alone(cluster, "n4")
    cluster.start("n4")
    yield "n4", "raftctl set-aside', and then start the raftnode"
    cluster.stop("n4")
    set_aside(cluster["n4"], "")
    cluster.start("n4")


@case(ProblemKind.ASKS_FOR_OTHER_CLUSTERS)
def a_lone_machine_awaits_the_first_answers(cluster, patch):
    cluster.add("n4")
    run_alone(cluster, "n4")
    cluster.network.isolate("n4")
    cluster.start("n4")
    yield "n4", READ_THE_LOG
    cluster.await_ready("n4")
    cluster.kill("n4")


@case(ProblemKind.RESYNCING)
def a_resync_waits_for_its_copy(cluster, patch):
    comes = Event()
    cluster.network.carry_answer = lambda sender, to, answer: (
        (to != "n2" or comes.wait()) and answer
    )
    resyncing = cluster.begin(raftctl_resync, cluster, "n2")
    yield "n2", READ_THE_LOG
    # The resync of a healthy node must not raise the alarm for a diverged one.
    status = cluster.status("n2")
    assert [row["state"] for row in status["members"]] == ["up", "not-ready", "up"]
    assert not status["differs"]
    comes.set()
    resyncing.result()


@case(ProblemKind.DIFFERS)
def a_program_has_written_to_the_database(cluster, patch):
    cluster.stop("n2")
    with closing(sqlite3.connect(cluster.database("n2"))) as shell, shell:
        shell.execute("INSERT INTO note VALUES (-1, 'by hand')")
    cluster["n2"].settings = replace(cluster.settings("n2"), auto_resync=False)
    cluster.start("n2").settle()
    change(cluster, "n1", Compare())
    yield "n2", "manage.py raftctl resync n2"
    raftctl_resync(cluster, "n2")


def add_replica(cluster):
    cluster.add_replica("r1", follow="n2")
    cluster.settle()


@case(ProblemKind.CANNOT_FOLLOW)
def the_applier_of_a_replica_fails(cluster, patch):
    add_replica(cluster)
    cluster["r1"].before_applying = mock.Mock(side_effect=EnvironmentFault("disk I/O error"))
    write(cluster, cluster.client("n1"), 1)
    yield "r1", "disk I/O error"
    cluster["r1"].before_applying = None
    cluster.stop("r1")
    cluster.start("r1")


@case(ProblemKind.NO_SOURCE)
def a_replica_is_partitioned(cluster, patch):
    add_replica(cluster)
    cluster.network.isolate("r1")
    yield "r1", "The replica has no source. Cannot use http://n"
    cluster.network.heal()


@case(ProblemKind.SOURCE_NOT_READY)
def the_source_of_a_replica_has_no_leader(cluster, patch):
    add_replica(cluster)
    cluster.kill("n1", "n3")
    yield "r1", "The replica's source, n2, is not ready. No leader is known"
    cluster.start("n1", "n3")


@case(ProblemKind.DISK_HANGS)
def a_disk_hangs(cluster, patch):
    patch.setattr(log_writer, "LOG_INLINE_ENTRIES_MAX", 0)
    answers = Event()
    cluster["n2"].before_io = lambda path: path == cluster.data_dir("n2") and answers.wait()
    write(cluster, cluster.client("n1"), 1)
    yield "n2", "The disk has not responded"
    answers.set()


@case(ProblemKind.LEFT_OUT)
def a_new_machine_is_at_another_address(cluster, patch):
    wipe(cluster, "n2")
    cluster["n2"].move("http://elsewhere")
    cluster.start("n2")
    yield "n2", "run 'manage.py raftctl replace n2' on another member"
    expect(cluster, "n2", "http://n2")


@case(ProblemKind.NO_LEADER)
def the_majority_is_down(cluster, patch):
    cluster.kill("n1", "n3")
    yield "n2", "Start the missing raftnodes"
    cluster.start("n1", "n3")


@case(ProblemKind.NOT_FORMED, ProblemKind.PEER_FAULT)
def the_first_machines_have_different_nodes(cluster, patch):
    wipe(cluster, *cluster.names)
    cluster.pass_time(1)  # A message still in transit would reveal the former cluster.
    set_nodes(cluster, "n3", cluster.urls | {"n4": "http://n4"})
    cluster.start()
    yield "n2", "Use the same NODES on every node"
    cluster.stop("n3")
    set_nodes(cluster, "n3", cluster.urls)
    cluster.start("n3")


@case(ProblemKind.BEHIND)
def a_restarted_member_applies_slowly(cluster, patch):
    cluster.kill("n2")
    write(cluster, cluster.client("n1"), 1)
    with not_applying(cluster, "n2"):
        cluster.start("n2")
        yield "n2", "still applying entries that were committed before it started"


@case(ProblemKind.STUCK_ENTRY)
def an_entry_never_ends(cluster, patch):
    endless = stuck.begin_statement(cluster, "n1", stuck.ENDLESS)
    yield "n2", "to apply the entry, run 'manage.py raftctl reject'."
    stuck.stuck_entry(cluster, "n2", n1="applying", n3="applying")
    stuck.raftctl_reject(cluster, "n2")
    endless.result()


@case(ProblemKind.COPIED)
def a_copy_of_a_disk_is_started(cluster, patch):
    with pytest.raises(StartupError):
        cluster.start(copy_of(cluster, "n2"))
    yield "n2", "manage.py raftctl clone"


@case(ProblemKind.OLD_WORKER)
def a_worker_of_an_old_release_asks_for_the_lock(cluster, patch):
    """`tests/system/cluster/test_upgrades.py` tests this with processes of real old releases."""
    with (
        mock.patch("raftdjango.backends.node_client.socket.__version__", ""),
        pytest.raises(OperationalError),
    ):
        lock(old := cluster.client("n2"), b"old")
    yield "n2", "Restart all application processes"
    old.close()
    with closing(cluster.client("n2")) as new:
        assert lock(new, b"new").granted


@case(ProblemKind.CLOCK)
def a_clock_is_wrong(cluster, patch):
    cluster["n2"].clock_ahead_s = 600
    yield "n2", "clocks of all machines with NTP"
    cluster["n2"].clock_ahead_s = 0


@case(ProblemKind.UNREACHED)
def two_followers_do_not_hear_each_other(cluster, patch):
    cluster.network.cut_between("n2", "n3")
    yield "n2", "Check the network between the two machines."
    cluster.network.heal()


def has(cluster, name, kind):
    """Return a true value if the node has this problem, even if its status shows another."""
    machine = cluster[name]
    if kind in {ProblemKind.PEER_FAULT, ProblemKind.UNREACHED}:
        return cluster.status(name)[
            "peer_faults" if kind is ProblemKind.PEER_FAULT else "unreached"
        ]
    return machine.process.run(lambda: machine.node.groups[GROUP].context.problems[kind])


@pytest.mark.parametrize(("kind", "name"), CASES, ids=lambda each: getattr(each, "name", each))
def test_the_advice_ends_in_a_healthy_cluster(failing, cluster, monkeypatch, kind, name):
    transfer(cluster, "n1")
    steps = CASES[kind, name](cluster, monkeypatch)
    machine, advice = next(steps)

    def why_not_shown():
        health = cluster.status(machine).get("health", {"problems": []})
        shown = " ".join(
            f"{problem['text']} {problem['next_step']}" for problem in health["problems"]
        )
        return "" if advice in shown and has(cluster, machine, kind) else shown or "no problem"

    wait_while(why_not_shown, f"{machine} to advise {advice!r}")
    assert next(steps, None) is None
    await_health(*(partial(cluster.status, member) for member in cluster.running))
    cluster.assert_equal()


def test_single_node_advises_adopt_if_log_cannot_rebuild_its_database():
    with Cluster(1) as cluster:
        make_table(cluster.form().client("n1"))
        cluster.kill()
        with mock.patch.object(UploadedFiles, "find", files.found):
            change(cluster.start(), "n1", Restore(b" ".ljust(files.DIGEST_BYTES)))
            cluster.kill()
        cluster.lose_database("n1")
        await_reason(cluster.start(), "n1", "manage.py raftctl adopt FILE")
        cluster.pass_time(10)
        assert not cluster.status("n1")["may_serve_reads"]
        assert "reject" not in f"{cluster.status('n1')['health']}"


@pytest.mark.cluster
def test_the_only_node_adopts_the_backup_as_it_advises(tmp_path):
    backup = tmp_path / "backup.sqlite3"
    with harness.Cluster(tmp_path / "site", size=1, COMMIT_TIMEOUT_S=30) as site:
        site.start_and_migrate()
        site.worker("n1").call("create_item", "kept")
        site.raftctl("n1", "backup", f"{backup}")
        site.raftctl("n1", "restore", f"{backup}", "--yes")
        site.dismiss_workers()
        assert site.stop("n1") == 0
        site.lose_database("n1")
        site.start()

        def advised():
            summary = site.status("n1").get("health", {}).get("summary", "")
            return re.search(r"raftctl (set-aside)'.*raftctl (adopt) FILE", summary)

        first_step, subcommand = wait_until(advised, "the advice").groups()
        assert site.stop("n1") == 0
        site.raftctl("n1", first_step, "--yes")
        site.start()
        site.await_status("n1")
        site.raftctl("n1", subcommand, f"{backup}", "--yes")
        await_health(lambda: site.status("n1"))
        site.worker("n1").call("create_item", "new")
        assert site.worker("n1").call("items") == {"kept": 0, "new": 0}


@carries_out(ProblemKind.BEING_ADDED)
def test_a_new_database_serves_when_the_raftnodes_have_been_restarted_with_it():
    """The rejection is simulated. `tests/system/shards/test_cluster.py` uses real nodes."""

    def reject(link, url, items):
        link.peer.record_failure("stream", UNKNOWN_GROUP, "No such group.", is_rejection=True)

    with Cluster(3, groups=(GROUP, "new")) as cluster:
        files = {name: cluster[name].databases.pop("new") for name in cluster.names}
        cluster.start().leader()

        def restart_with_it(name):
            cluster.stop(name)
            cluster[name].databases["new"] = files[name]
            cluster.start(name).await_ready(name)

        with mock.patch.object(SimulatedLink, "on_undelivered", reject):
            restart_with_it("n1")
            advice = await_problem(ProblemKind.BEING_ADDED, lambda: cluster.status("n1", "new"))
        assert "a majority of the raftnodes have been restarted" in advice
        restart_with_it("n2")
        cluster.await_ready("n1", "new")
        restart_with_it("n3")
        await_health(*(partial(cluster.status, n, g) for n in files for g in cluster.groups))


@carries_out(ProblemKind.CERTIFICATE)
def test_a_certificate_that_expires_soon_is_renewed(tmp_path, monkeypatch):
    monkeypatch.setattr("raftdjango.node.status.machine.CACHE_TTL_S", 0)
    with OneNode(secret="s" * 50, **issue(tmp_path, days=3)) as node:
        assert "Renew it" in await_problem(ProblemKind.CERTIFICATE, node.status)
        issue(tmp_path)
        await_health(node.status)


def test_machine_that_is_not_a_member_does_not_report_the_members_as_down(cluster):
    wipe(cluster, "n2")
    cluster["n2"].move("http://elsewhere")
    cluster.start("n2")
    await_reason(cluster, "n2", "raftctl replace n2")
    cluster.pass_time(30)
    status = cluster.status("n2")
    states = {member["id"]: member["state"] for member in status["members"]}
    (problem,) = status["health"]["problems"]
    assert (problem["manual"], states) == (
        "docs/troubleshooting.md#left_out",
        {"n1": "unknown", "n2": "not-ready", "n3": "unknown"},
    )


def test_more_severe_problem_is_listed_first(cluster):
    cluster.kill("n2")
    write(cluster, cluster.client("n1"), 1)
    with not_applying(cluster, "n2"):
        cluster.start("n2")
        cluster["n3"].before_applying = mock.Mock(side_effect=EnvironmentFault("disk I/O error"))
        write(cluster, cluster.client("n1"), 2)

        def members():
            problems = cluster.status("n1")["health"]["problems"]
            return [problem["member"] for problem in problems if "is not ready" in problem["text"]]

        wait_until(lambda: len(members()) == 2, "both problems")
        assert members() == ["n3", "n2"]


def test_each_problem_has_a_case():
    for module in ELSEWHERE:
        import_module(module)
    covered = {kind for kind, _ in CASES} | TESTS.keys() | NOT_SHOWN.keys()
    covered |= {kind for _, kinds in summary_cases.CASES.values() for kind in kinds}
    notes = {kind for kind in ProblemKind if kind.row.severity is Severity.NOTE}
    assert set(ProblemKind) - notes - covered == set()


@pytest.mark.parametrize("steps", ["", "health", "problem", "health problem"])
def test_carries_out_fails_a_test_that_skips_a_step(monkeypatch, steps):
    monkeypatch.setattr("tests.support.advice.TESTS", {})
    problems = [
        {"code": "certificate", "text": "n1: its certificate has expired.", "next_step": ""}
    ]

    @carries_out(ProblemKind.CERTIFICATE)
    def test():
        for step in steps.split():
            if step == "problem":
                await_problem(ProblemKind.CERTIFICATE, lambda: {"health": {"problems": problems}})
            else:
                await_health(lambda: {"health": {"summary": "Healthy"}})

    with pytest.raises(AssertionError, match="has not awaited"):
        test()
