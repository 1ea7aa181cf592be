"""A node understands the words of release 0.3, and recognises 0.1 and 0.2."""

from __future__ import annotations

import pytest

from raftdjango.entries import Barrier, Command, encode_command, entry_pb2
from raftdjango.node import compat
from raftdjango.node.compat import OldPeers
from raftdjango.wire.old_releases import OLD_LEVEL_MAX, OLD_PEER
from raftdjango.wire.peer_pb2 import AuditTrail, MemberReport
from raftdjango.wire.worker_pb2 import LockRequest, Propose, Refresh, Request

URL = "http://n2:7001"
WRITE_SET = entry_pb2.Command(proposal_id=b"id", write_set={}).SerializeToString()
BARRIER = encode_command(Command(b"id", 0, Barrier()))


def test_a_first_member_is_told_in_the_words_of_0_3():
    said = "it is one of the first members, which get the log from the leader"
    assert said == compat.FIRST_MEMBER
    assert compat.says_first_member(f"{said} once their RAFTDJANGO['NODES'] is {{n1: {URL}}}")
    assert not compat.says_first_member("the cluster did not let it in in time")


def test_the_reasons_that_0_3_recognises_keep_their_words():
    assert compat.NO_LEADER == "no leader is known"
    assert compat.DISK_HANGS == "the disk has not answered"


@pytest.mark.parametrize(
    ("reason", "sent", "code"),
    [
        ("no leader is known: most likely no majority", "", "no_leader"),
        ("the disk has not answered for 6 s", "", "disk_hangs"),
        ("stopped applying: no leader is known", "", ""),
        ("", "", ""),
        ("no leader is known", "disk_full", "disk_full"),
    ],
)
def test_a_report_without_a_code_gets_one_from_its_text(reason, sent, code):
    assert compat.reason_code(MemberReport(reason=reason, reason_code=sent)) == code


def test_the_doubts_that_a_replica_of_0_3_has_stored_are_understood():
    assert compat.says_forked("its cluster was recovered")
    assert compat.says_forked("its cluster has gone back to an earlier state")
    assert not compat.says_forked("its database differs in shop_item")


def test_an_outage_begins_in_the_words_of_0_3():
    assert compat.GONE == "stopped answering."
    assert compat.says_gone(AuditTrail.Event(text="n2 stopped answering."))
    assert not compat.says_gone(AuditTrail.Event(text="n2 answers again."))


@pytest.mark.parametrize(("said", "release"), [("0.1.0", "0.3"), ("", "0.3"), ("0.4.0", "0.4.0")])
def test_only_the_version_of_0_3_is_corrected(said, release):
    versions = compat.true_versions({"sqlite": "3.45", "raftdjango": said})
    assert list(versions.items()) == [("raftdjango", release), ("sqlite", "3.45")]
    assert compat.true_versions({}) == {}


def test_a_peer_may_be_old_until_it_reports_or_the_level_rules_that_out():
    peers = OldPeers("default", OLD_LEVEL_MAX)
    peers.on_report("n2")
    assert (peers.may_be_old("n2"), peers.may_be_old("n3")) == (False, True)
    peers.level += 1
    assert not peers.may_be_old("n3")


def test_an_old_peer_is_logged_once_and_is_a_fault_until_it_is_upgraded(caplog):
    peers = OldPeers("default", OLD_LEVEL_MAX)
    for name in ("n2", "n2", "n3"):
        peers.on_answer(name, URL, is_old=True)
    assert caplog.text.count("refuses peer n2") == 1
    peers.on_answer("n2", "http://elsewhere:7001", is_old=False)
    assert peers.faults == dict.fromkeys(("n2", "n3"), f"at {URL}: {OLD_PEER}")
    peers.on_answer("n2", URL, is_old=False)
    peers.on_report("n3")
    assert peers.faults == {}


@pytest.mark.parametrize(
    ("asked", "command", "is_old"),
    [
        (Request(lock=LockRequest(caller="a view")), b"", False),
        (Request(lock=LockRequest()), b"", True),
        (Request(propose=Propose(patient=True)), WRITE_SET, False),
        (Request(propose=Propose()), WRITE_SET, True),
        (Request(propose=Propose()), BARRIER, False),
        (Request(refresh=Refresh()), b"", False),
        (Request.FromString(b"\x32\x00"), b"", True),  # Field 6 asked for a range of keys.
    ],
)
def test_a_worker_is_known_as_old_by_what_its_request_lacks(asked, command, is_old):
    assert compat.is_of_old_worker(asked, command) is is_old
