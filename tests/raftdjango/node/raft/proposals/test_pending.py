"""A proposal is retried as needed, settled once, and uncertain only if it may have committed."""

from __future__ import annotations

import pytest

from raftdjango.formats.wire.placement import NotAppended
from raftdjango.node.applier import Applied
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.proposals import pending
from raftdjango.node.raft.proposals.pending import FailureReason, RequestFailure
from tests.support.node.fake_group import FakeGroup


@pytest.fixture
def view() -> FakeGroup:
    return FakeGroup()


def test_the_leader_appends_and_its_applier_settles(view):
    view.lead("me", 1)
    view.submit(b"a")
    assert view.appended == [b"a"]
    view.apply([b"a"])
    assert view.ends[b"a"].index == 1


def test_failing_callback_does_not_affect_other_proposals(view, caplog):
    def gone(end: object) -> None:
        raise RuntimeError("the handler is closed")

    view.lead("me", 1)
    view.proposals.submit(b"a", b"command", deadline=view.time + 9, on_settled=gone)
    view.submit(b"b")
    view.apply([b"a", b"b"])
    assert view.ends[b"b"].index == 2
    assert len(view.proposals) == 0
    assert "Could not deliver the result" in caplog.text


def test_a_follower_forwards_and_its_own_applier_settles(view):
    view.lead("other", 1)
    view.submit(b"a")
    assert view.forwarded == [("other", b"a")]
    view.proposals.on_accepted(b"a", 1, 1)
    assert not view.ends
    view.apply([b"a"])
    assert isinstance(view.ends[b"a"], Applied)


def test_proposal_without_leader_times_out_as_unavailable(view):
    view.submit(b"a", timeout_s=5)
    view.pass_time(4.9)
    assert not view.ends
    view.pass_time(0.2)
    assert view.ends[b"a"].reason is FailureReason.UNAVAILABLE


def test_nothing_is_forwarded_while_the_write_lock_is_held(view):
    view.lead("other", 1)
    view.holder = "process 7 (a shell)"
    view.submit(b"a", timeout_s=5)
    view.submit(b"b", timeout_s=60)
    view.pass_time(5.1)
    assert view.ends[b"a"].reason is FailureReason.UNAVAILABLE
    assert "held by process 7 (a shell)" in view.ends[b"a"].message
    assert not view.forwarded
    view.holder = ""
    view.pass_time(0.1)
    assert view.forwarded == [("other", b"b")]


def test_forwarded_proposal_is_uncertain_and_names_sqlite_lock_holder(view):
    view.lead("other", 1)
    view.submit(b"a", timeout_s=5)
    view.holder = "process 7 (a shell)"
    view.pass_time(5.1)
    assert view.ends[b"a"].reason is FailureReason.UNCERTAIN
    assert "held by process 7 (a shell)" in view.ends[b"a"].message


def test_proposal_is_forwarded_once_a_leader_is_known(view):
    view.submit(b"a")
    view.lead("other", 2)
    assert view.forwarded == [("other", b"a")]


@pytest.mark.parametrize("leader", ["me", "other"])
def test_appended_or_forwarded_proposal_is_uncertain_at_deadline(view, leader):
    view.lead(leader, 1)
    view.submit(b"a", timeout_s=5)
    view.pass_time(5.1)
    assert view.ends[b"a"].reason is FailureReason.UNCERTAIN


def submit_patiently(view: FakeGroup) -> tuple[list, list]:
    """Submit a proposal behind one committed entry. Return its results and its notices."""
    ends = []
    notices = []
    view.lead("other", 1)
    view.commit_index = 1
    view.proposals.submit(
        b"a",
        b"command",
        deadline=view.time + 5,
        on_settled=ends.append,
        on_applying=lambda: notices.append(view.time),
    )
    return ends, notices


def test_a_patient_proposal_waits_for_as_long_as_the_applier_works(view):
    ends, notices = submit_patiently(view)
    view.commit_index = 2
    view.pass_time(300)
    view.lead(None, 2)
    view.apply([b"long"], term=1)
    view.pass_time(300)
    assert not ends
    assert view.time - notices[-1] < 1
    view.apply([b"a"], term=1)
    assert ends[0].index == 2


def test_later_entries_do_not_keep_a_patient_proposal_waiting(view):
    ends, _ = submit_patiently(view)
    view.pass_time(6)
    view.commit_index = 100
    view.apply([b"long"])
    view.pass_time(0.1)
    assert ends[0].reason is FailureReason.UNCERTAIN


def test_patient_proposal_does_not_wait_for_locked_applier(view):
    ends, _ = submit_patiently(view)
    view.pass_time(6)
    view.holder = "process 7 (a shell)"
    view.pass_time(1)
    assert "held by process 7" in ends[0].message


def test_a_patient_proposal_ends_when_the_applier_fails(view):
    ends, _ = submit_patiently(view)
    view.pass_time(6)
    view.proposals.fail_all(RequestFailure(FailureReason.STOPPED_APPLYING, "the disk is full"))
    assert ends == [RequestFailure(FailureReason.UNCERTAIN, "the disk is full")]


def test_rejected_forward_is_still_uncertain_at_deadline(view):
    """An earlier attempt with the same id may still be on its way to a leader."""
    view.lead("other", 1)
    view.submit(b"a", timeout_s=5)
    view.proposals.on_attempt_failed(b"a")
    view.lead(None, 1)
    view.pass_time(5.1)
    assert view.ends[b"a"].reason is FailureReason.UNCERTAIN


def test_a_busy_leader_is_asked_again(view):
    view.rejection = NotAppended.BUSY
    view.lead("me", 1)
    view.submit(b"a")
    assert view.appended == []
    view.rejection = None
    view.pass_time(0.3)
    assert view.appended == [b"a"]


def test_proposal_is_unavailable_if_leader_stays_busy(view):
    view.rejection = NotAppended.BUSY
    view.lead("me", 1)
    view.submit(b"a", timeout_s=2)
    view.pass_time(2.1)
    assert view.ends[b"a"].reason is FailureReason.UNAVAILABLE


def test_rejected_forward_is_sent_again(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.proposals.on_attempt_failed(b"a")
    view.pass_time(0.3)
    assert view.forwarded == [("other", b"a")] * 2


def test_a_transport_error_sends_again(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.proposals.on_undelivered(b"a")
    view.pass_time(0.3)
    assert view.forwarded == [("other", b"a")] * 2


def test_unanswered_forward_is_sent_again_after_disconnect(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.submit(b"b")
    view.proposals.on_accepted(b"a", 1, 5)
    view.proposals.on_leader_unreachable()
    view.pass_time(0.3)
    assert view.forwarded == [("other", b"a"), ("other", b"b"), ("other", b"b")]


def test_a_forward_without_an_answer_is_sent_again(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.pass_time(0.9)
    assert len(view.forwarded) == 1
    view.pass_time(1.3)
    assert len(view.forwarded) == 2


def test_slow_leader_gets_duplicates_at_growing_intervals(view):
    view.lead("other", 1)
    view.submit(b"a", timeout_s=600)
    for _ in range(200):
        view.pass_time(0.1)
    assert 4 <= len(view.forwarded) <= 7
    view.lead("new", 2)
    view.apply([b"other"], term=2)
    view.forwarded.clear()
    view.pass_time(2.2)
    assert view.forwarded == [("new", b"a")]


def test_accepted_proposal_is_not_sent_again_to_same_leader(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.proposals.on_accepted(b"a", 1, 7)
    view.pass_time(9)
    assert len(view.forwarded) == 1


def test_forward_rejected_as_too_large_is_not_retried(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.proposals.on_attempt_failed(b"a", too_large=True)
    assert view.ends[b"a"].reason is FailureReason.TOO_LARGE


def test_local_append_rejected_as_too_large_is_not_retried(view):
    view.rejection = NotAppended.TOO_LARGE
    view.lead("me", 1)
    view.submit(b"a")
    assert view.ends[b"a"].reason is FailureReason.TOO_LARGE


@pytest.mark.parametrize("leader", ["me", "third"])
@pytest.mark.parametrize("before", ["me", "other"])
def test_too_large_for_the_next_leader_is_uncertain(view, before, leader):
    """The new leader has a lower limit, but the old leader may have replicated the proposal."""
    view.lead(before, 1)
    view.submit(b"a")
    view.rejection = NotAppended.TOO_LARGE
    view.lead(leader, 2)
    view.pass_time(3)
    if leader != "me":
        assert view.forwarded[-1] == (leader, b"a")
        view.proposals.on_attempt_failed(b"a", too_large=True)
    assert view.ends[b"a"].reason is FailureReason.UNCERTAIN
    assert "TRANSACTION_BYTES_MAX" in view.ends[b"a"].message


def test_proposal_is_resent_if_another_entry_takes_its_index(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.proposals.on_accepted(b"a", 1, 1)
    view.apply([b"another"])
    assert view.forwarded == [("other", b"a")] * 2


def test_proposal_is_resent_if_no_op_takes_its_index(view):
    view.lead("me", 1)
    view.submit(b"a")
    view.apply([None])
    assert view.appended == [b"a"] * 2


def test_proposal_is_resent_if_accepted_index_is_already_applied(view):
    view.lead("other", 1)
    view.submit(b"a")
    view.apply([b"another"])
    view.proposals.on_accepted(b"a", 1, 1)
    assert len(view.forwarded) == 1, "a leader whose applier is behind is not asked in a loop"
    view.pass_time(0.3)
    assert view.forwarded == [("other", b"a")] * 2


def test_a_late_acceptance_of_an_older_term_changes_nothing(view):
    view.lead("old", 1)
    view.submit(b"a")
    view.lead("new", 2)
    view.pass_time(2.5)
    assert view.forwarded[-1] == ("new", b"a")
    view.proposals.on_accepted(b"a", 1, 5)
    sent = len(view.forwarded)
    view.pass_time(2.5)
    assert len(view.forwarded) > sent, "the new leader was not asked again"


def test_new_leaders_first_entry_triggers_resend_of_lost_proposals(view):
    """Resending earlier would append a surviving proposal twice."""
    view.lead("old", 1)
    view.submit(b"survived")
    view.submit(b"lost")
    view.proposals.on_accepted(b"survived", 1, 1)
    view.proposals.on_accepted(b"lost", 1, 2)
    view.pass_time(3)
    view.lead("new", 2)
    view.pass_time(0.9)
    assert len(view.forwarded) == 2
    view.apply([b"survived", None], term=2)
    assert isinstance(view.ends[b"survived"], Applied)
    assert view.forwarded[2:] == [("new", b"lost")]


def test_a_new_leader_is_asked_even_if_nothing_is_applied(view):
    view.lead("old", 1)
    view.submit(b"a")
    view.proposals.on_accepted(b"a", 1, 1)
    view.lead("new", 2)
    view.pass_time(2.5)
    assert view.forwarded[-1] == ("new", b"a")


def test_an_id_that_waits_already_is_not_appended_again(view):
    """An application process that lost its connection retries with the same id."""
    view.lead("me", 1)
    told = []
    for _ in range(2):
        view.proposals.submit(b"a", b"x", deadline=200.0, on_settled=told.append)
    assert view.appended == [b"a"]
    view.apply([b"a"])
    assert len(told) == 2


def test_asking_again_extends_the_deadline(view):
    view.submit(b"a", timeout_s=1)
    told = []
    view.proposals.submit(b"a", b"command", deadline=view.time + 5, on_settled=told.append)
    view.pass_time(3)
    assert not told
    assert not view.ends


def test_only_internal_proposals_are_appended_before_formation():
    view = FakeGroup()
    view.proposals = pending.Proposals(
        view, append=view.append, forward=view.forward, sqlite_lock_holder=lambda: ""
    )
    view.lead("me", 1)
    view.submit(b"a")
    assert view.appended == []
    view.proposals.submit(b"form", b"x", deadline=200.0, on_settled=lambda end: None, internal=True)
    assert view.appended == [b"form"]
    view.proposals.open()
    assert view.appended == [b"form", b"a"]


def test_proposal_over_the_count_limit_is_rejected_as_busy(view, monkeypatch):
    monkeypatch.setattr(pending, "WAITING_PROPOSALS_MAX", 2)
    for name in (b"a", b"b", b"c"):
        view.submit(name)
    assert view.ends[b"c"].reason is FailureReason.BUSY
    assert len(view.proposals) == 2


def test_byte_limit_rejects_proposals_except_the_first(view, monkeypatch):
    monkeypatch.setattr(pending, "WAITING_BYTES_MAX", 10)
    view.submit(b"a", b"x" * 100)
    view.submit(b"b", b"x")
    assert view.ends[b"b"].reason is FailureReason.BUSY
    view.lead("me", 1)
    view.apply([b"a"])
    assert view.proposals.waiting_bytes == 0
    view.submit(b"c", b"x")
    assert b"c" not in view.ends


def test_stopping_node_fails_unsent_proposals_and_waits_for_sent_ones(view):
    view.lead("other", 1)
    view.submit(b"sent")
    view.lead(None, 1)
    view.submit(b"unsent")
    stopping = RequestFailure(FailureReason.STOPPING, "stopping")
    view.proposals.close(stopping)
    view.submit(b"late")
    assert view.ends == {b"unsent": stopping, b"late": stopping}
    view.apply([b"sent"])
    assert isinstance(view.ends[b"sent"], Applied)


def test_stopped_applier_makes_only_sent_proposals_uncertain(view):
    view.lead("other", 1)
    view.submit(b"sent")
    view.lead(None, 1)
    view.submit(b"unsent")
    view.proposals.fail_all(RequestFailure(FailureReason.STOPPED_APPLYING, "disk full"))
    view.submit(b"late")
    assert view.ends[b"sent"].reason is FailureReason.UNCERTAIN
    assert view.ends[b"unsent"].reason is FailureReason.STOPPED_APPLYING
    assert view.ends[b"late"].reason is FailureReason.STOPPED_APPLYING


def test_a_duplicate_in_the_log_settles_nothing_twice(view):
    view.lead("me", 1)
    view.submit(b"a")
    view.apply([b"a", b"a"])
    assert view.ends[b"a"].index == 1


def test_appending_a_proposal_may_dispatch_and_settle_others(view, monkeypatch):
    """This happens when the write lock is released during a sweep or an append."""
    append = view.append
    for name in (b"holder", b"one", b"large"):
        view.submit(name)

    def ending_a_turn(proposal_id, command):
        if proposal_id == b"large":
            return NotAppended.TOO_LARGE
        placed = append(proposal_id, command)
        if view.appended == [b"holder"]:
            view.proposals.dispatch_unsent()
        return placed

    monkeypatch.setattr(view, "append", ending_a_turn)
    view.lead("me", 2)
    assert view.ends[b"large"].reason is FailureReason.TOO_LARGE
    assert sorted(set(view.appended)) == [b"holder", b"one"]
    view.apply([b"holder", b"one"])
    assert len(view.proposals) == 0


def test_nothing_is_written_while_the_node_checks_for_a_split_brain(view):
    view.lead("me", 1)
    view.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS] = "The node is contacting n2."
    view.submit(b"a", timeout_s=5)
    view.submit(b"b", timeout_s=60)
    view.pass_time(5.1)
    assert view.ends[b"a"].reason is FailureReason.UNAVAILABLE
    view.problems[ProblemKind.ASKS_FOR_OTHER_CLUSTERS] = ""
    view.pass_time(0.1)
    assert view.appended == [b"b"]
