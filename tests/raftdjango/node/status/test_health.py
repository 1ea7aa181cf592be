"""All nodes report the same cluster health through failures, elections and restarts."""

from __future__ import annotations

import asyncio
import logging
import sqlite3

import django
import pytest

from raftcore.messages import RequestVote
from raftdjango.formats.wire.peer_pb2 import MemberInfo
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.status.audit_trail.files import new_event, read_all_events, submit_event
from raftdjango.node.status.reports import MemberReports
from tests.support.node.members import formed, wipe
from tests.support.node.nodes import GROUP, member, write
from tests.support.simulated_nodes.clockwork import Event
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(cluster):
    all_say(cluster, "Healthy: The cluster can survive the loss of 1 more machine.")
    return cluster


def all_say(cluster, beginning, names=None):
    """Wait until the nodes agree on a summary that starts with `beginning`. Return the statuses."""

    def agreed():
        statuses = [cluster.status(name) for name in names or cluster.running]
        summary, *others = {status["health"]["summary"] for status in statuses}
        return not others and summary.startswith(beginning) and statuses

    return wait_until(agreed, f"all nodes to say {beginning!r}")


def roles(cluster):
    leader = cluster.leader()
    return leader, *(name for name in cluster.names if name != leader)


def texts(cluster, name):
    return [event.text for event in read_all_events(cluster.settings(name).group_dir(GROUP))]


def test_nodes_that_share_a_clock_send_their_reports_at_different_times(cluster, monkeypatch):
    """A report that arrives while its recipient is busy would inflate the round-trip time."""
    sent = []
    send = MemberReports.send

    def record(self, status, replicas):
        sent.append((status["node"], round(asyncio.get_running_loop().time() % 1, 2)))
        send(self, status, replicas)

    monkeypatch.setattr(MemberReports, "send", record)
    wait_until(lambda: len(sent) >= 30, "ten rounds of reports")
    assert {("n1", 0.25), ("n2", 0.5), ("n3", 0.75)} <= set(sent)


def test_all_nodes_report_dead_leader_as_down_even_after_restarts(cluster):
    leader, second, third = roles(cluster)
    seen = wait_until(
        lambda: (row := member(cluster.status(second), third))["round_trip_ms"] is not None and row,
        "a round trip",
    )
    assert seen["versions"]["SQLite"] == sqlite3.sqlite_version
    assert seen["versions"]["Django"] == django.get_version()
    assert min(seen["log_bytes"], seen["free_bytes"]) > 0
    assert seen["database_bytes"] > 4096, "The size omits the tables in the write-ahead log."

    cluster.kill(leader)
    statuses = all_say(cluster, f"Degraded: {leader} is down. Start its raftnode.")
    assert {status["health"]["survives"] for status in statuses} == {0}
    row = member(statuses[0], leader)
    assert (row["state"], row["uptime_s"], row["versions"]) == ("down", None, seen["versions"])

    # Only a leader records an outage, and the two survivors may not have elected a leader yet.
    outage = f"{leader} stopped answering."
    wait_until(
        lambda: all(outage in texts(cluster, survivor) for survivor in (second, third)), "its entry"
    )
    cluster.kill(second)
    (status,) = all_say(cluster, "Unavailable: ")
    assert f"{' and '.join(sorted([leader, second]))} are down" in status["health"]["summary"]
    assert "raftctl recover" in status["health"]["summary"]

    cluster.start(second)
    all_say(cluster, f"Degraded: {leader} is down.")
    since = wait_until(
        lambda: member(cluster.status(second), leader)["since"], "the time of its death"
    )
    assert abs(since - row["since"]) <= 2, "the restarted node has it from the other"

    cluster.start(leader)
    all_say(cluster, "Healthy")
    wait_until(lambda: f"{leader} is responding again." in texts(cluster, leader), "its return")
    wait_until(
        lambda: texts(cluster, "n1") == texts(cluster, "n2") == texts(cluster, "n3"),
        "one audit trail",
    )
    audit_trail = texts(cluster, leader)
    assert audit_trail.count(outage) == 1
    assert audit_trail.count(f"{third} joined the cluster.") == 1
    assert audit_trail.count(f"The raftnode on {leader} started.") == 2
    assert sum("became leader" in text for text in audit_trail) >= 2


def test_a_node_whose_disk_is_full_lags_for_all_including_itself(cluster):
    leader, full, _ = roles(cluster)
    cluster[full].free_bytes = 0
    client = cluster.client(leader)
    for number in range(17):
        write(cluster, client, number)
    lag = cluster.status(leader)["commit_index"] - cluster.status(full)["applied_index"]
    assert lag >= 17

    all_say(cluster, f"Degraded: {full} is not ready. The disk is full")
    for name in cluster.names:
        wait_until(lambda: member(cluster.status(name), full)["lag"] == lag, "the lag")  # noqa: B023


def test_a_member_whose_applier_hangs_is_behind_although_little_is_written(cluster, caplog):
    leader, hung, _ = roles(cluster)
    disk_answers = Event()
    cluster[hung].before_applying = disk_answers.wait
    write(cluster, cluster.client(leader), 1)
    all_say(cluster, f"Degraded: {hung} is behind.")
    disk_answers.set()
    all_say(cluster, "Healthy")

    def fail():
        raise EnvironmentFault("no file /srv/\udcff")

    # A path need not be UTF-8, and pytest-xdist cannot transmit a log line with such a path.
    caplog.set_level(logging.CRITICAL + 1, "raftdjango.node")
    cluster[hung].before_applying = fail
    write(cluster, cluster.client(leader), 2)
    all_say(
        cluster,
        f"Degraded: {hung} is not ready. The node has stopped applying entries: no file /srv/\\udcff.",
    )


def test_partition_between_followers_is_reported_by_all_nodes(cluster):
    _, second, third = roles(cluster)
    cluster.network.cut_between(second, third)
    all_say(cluster, f"Degraded: {second} and {third} cannot reach each other")
    cluster.network.heal()
    all_say(cluster, "Healthy")


def test_audit_event_reaches_other_members_and_survives_full_restart(cluster):
    directory = cluster.settings("n2").group_dir(GROUP)
    path = submit_event(directory, new_event("backup", "n2", "To <b>\udcff.", asked_by="ada"))
    wait_until(lambda: "To <b>\\udcff." in texts(cluster, "n3"), "the note")
    assert not path.exists()
    for name in cluster.names:
        cluster.stop(name)
    (cluster.settings("n1").group_dir(GROUP) / "audit_trail").write_bytes(b"\xff damaged")
    cluster.start("n1", "n3")
    assert wait_until(lambda: cluster.status("n1")["last_backup"], "the backup")["node"] == "n2"


def test_dead_member_stays_down_despite_late_report_from_leader():
    with formed(3, election_timeout_ms=5000) as cluster:
        leader, dead, watching = roles(cluster)
        cluster.kill(dead)
        wait_until(lambda: member(cluster.status(watching), dead)["state"] == "down", "its loss")
        late = MemberInfo(term=cluster.status(leader)["term"])
        late.members.add(id=dead, last_contact_ms=1)
        cluster.network.send(leader, watching, late)
        cluster.pass_time(0.01)
        assert member(cluster.status(watching), dead)["state"] == "down"


def test_a_member_without_processor_time_is_not_responding(cluster):
    leader, starved, other = roles(cluster)
    cluster[starved].process.paused = True
    summary = f"Degraded: {starved} is not responding. Check whether {starved} is overloaded"
    for status in all_say(cluster, summary, [leader, other]):
        row = member(status, starved)
        assert (row["state"], row["is_unresponsive"]) == ("down", True)
        assert status["health"]["problems"][0]["code"] == "down"
    cluster[starved].process.resume()
    all_say(cluster, "Healthy")


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_failover_is_routine_until_no_leader_can_be_elected(cluster, caplog):
    leader, second, third = roles(cluster)
    caplog.clear()
    cluster.network.lose(lambda sender, to, item: isinstance(item, RequestVote))
    cluster.kill(leader)
    wait_until(lambda: "An election is in progress" in cluster.log_of(second), "the election")
    cluster.network.heal()
    cluster.leader(second, third)
    assert not [warning for warning in warnings_in(caplog) if "no leader" in warning.lower()]
    cluster.await_ready(second)
    cluster.kill(third)
    wait_until(
        lambda: any(
            "a majority of the nodes is unreachable" in warning for warning in warnings_in(caplog)
        ),
        "the warning",
    )


def test_a_correct_replacement_logs_no_warning_but_the_outage(cluster, caplog):
    caplog.clear()
    wipe(cluster, "n3")
    cluster.start("n3")
    all_say(cluster, "Healthy")
    assert [warning for warning in warnings_in(caplog) if "nothing is heard" not in warning] == []
