"""Tests that nodes rely on codes and fields, and not on the wording of messages."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftcore.messages import Heartbeat
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.entries import Compare
from raftdjango.node import errors
from raftdjango.node.database import corruption, integrity_check
from raftdjango.node.link.calls import GetDigests
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.members.fetching import Fetcher
from raftdjango.node.status.audit_trail import keeper
from tests.support.harness import disk_faults
from tests.support.node.members import change
from tests.support.node.nodes import GROUP
from tests.support.node.notes import await_reason
from tests.support.peers.nodes import make_node, running, send_until
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

FINDING = "Page 7: never used"


@pytest.fixture
def reworded_corruption(monkeypatch):
    for module in (errors, integrity_check):
        monkeypatch.setattr(module, "corruption_clause", lambda finding: "reworded")


@pytest.fixture
def stalled_downloads(monkeypatch):
    monkeypatch.setattr(Fetcher, "fetch", lambda *args: asyncio.Event().wait())


def failure_from_n2(cluster) -> CallFailed:
    def request_digests():
        with Caller.of_machine(cluster.settings("n1"), GROUP).member("n2") as node:
            node.call_blocking(GetDigests(1))

    with pytest.raises(CallFailed) as caught:
        run_command(cluster["n1"], request_digests)
    return caught.value


@pytest.mark.usefixtures("reworded_corruption")
class TestCorruption:
    def test_members_with_the_same_finding_stay_in_service(self, cluster, monkeypatch):
        monkeypatch.setattr(integrity_check, "find_corruption", lambda *_, **__: FINDING)
        change(cluster, "n1", Compare())
        wait_until(lambda: "remains in service" in cluster.log_of("n1"), "the decision")

    def test_member_that_is_out_of_service_sends_its_finding(
        self, cluster, monkeypatch, stalled_downloads
    ):
        monkeypatch.setattr(corruption, "find_corruption", lambda *_, **__: FINDING)
        report_corruption(cluster.settings("n2").group_dir(GROUP))
        await_reason(cluster, "n2", "reworded")
        assert failure_from_n2(cluster).finding == FINDING

    def test_member_that_cannot_open_its_database_sends_its_finding(
        self, cluster, stalled_downloads
    ):
        cluster.stop("n2")
        disk_faults.overwrite_page(cluster.database("n2"), 1, bytes(100))
        cluster.start("n2")
        await_reason(cluster, "n2", "reworded")
        assert failure_from_n2(cluster).finding == "file is not a database"


@pytest.mark.parametrize(
    ("message", "level"),
    [("Reworded.", logging.INFO), ("So nothing needs to be done.", logging.WARNING)],
)
def test_both_nodes_log_a_rejection_at_the_level_that_its_flag_selects(caplog, message, level):
    caplog.set_level(logging.INFO, "raftdjango")

    def reject(*args):
        raise PeerRejected("not_a_member", message, is_expected=level == logging.INFO)

    def records():
        return [record for record in caplog.records if message in record.getMessage()]

    def has_n1_logged():
        return any(record.getMessage().startswith("Peer n2") for record in records())

    async def main():
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            heartbeat = Heartbeat(1, "n1", 0, 1)
            await send_until(n1, "n2", heartbeat, lambda: n2.group.items)
            n2.roster.admit = reject
            n2.roster.revision += 1
            await send_until(n1, "n2", heartbeat, has_n1_logged)

    asyncio.run(main())
    assert {record.levelno for record in records()} == {level}


@pytest.mark.parametrize("is_from_0_5", [False, True])
def test_start_and_end_of_an_outage_are_each_recorded_once(tmp_path, monkeypatch, is_from_0_5):
    monkeypatch.setattr(keeper, "OUTAGE_START_SUFFIX", "is gone.")
    trail = keeper.AuditTrailKeeper(tmp_path, "n1")
    if is_from_0_5:
        trail.record("outage", "n2 stopped answering.", node="n2", at=1)
    for state, count in [("down", 1), ("down", 1), ("up", 2), ("up", 2)]:
        trail._observe_member({"id": "n2", "wanted": "voter", "state": state, "since": 1})
        assert len(trail.events) == count
