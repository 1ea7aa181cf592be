"""Tests of when group commit delays a proposal, and of the limit on that delay."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest

from raftcore.types import Role
from raftdjango.node.raft import group_commit
from raftdjango.node.raft.group_commit import GroupCommit


class Leader:
    """A fake core, loop and owner for a `GroupCommit`, with a clock that the test controls."""

    def __init__(self):
        self.role = Role.LEADER
        self.commit_index = 0
        self.last_index = 0
        self.now = 100.0
        self.timers = []
        self.batches = []
        self.group = GroupCommit(self, self, on_due=self.touch)
        self.touched = False

    def time(self):
        return self.now

    def call_later(self, delay_s, callback):
        timer = SimpleNamespace(at=self.now + delay_s, callback=callback)
        timer.cancel = partial(self.timers.remove, timer)
        self.timers.append(timer)
        return timer

    def touch(self):
        self.touched = True

    def append(self):
        self.last_index += 1

    def step(self):
        before = self.last_index
        touched = self.touched
        self.touched = False
        if touched and self.group.is_due():
            self.group.release()
            self.batches.append(self.last_index - before)

    def propose(self, count=1, size=100):
        """Add proposals one after the other."""
        for _ in range(count):
            self.group.add(self.append, size)
            self.step()

    def commit(self):
        self.commit_index = self.last_index
        self.touch()
        self.step()

    def wait(self, seconds):
        end = self.now + seconds
        while self.timers and self.timers[0].at <= end:
            timer = self.timers.pop(0)
            # Fire early, as a real timer can.
            self.now = timer.at - group_commit.TIMER_TOLERANCE_S / 2
            timer.callback()
            self.step()
        self.now = end


@pytest.fixture
def leader():
    return Leader()


@pytest.fixture
def busy(leader):
    """A leader after eight writes: one is committed, and seven were released as a batch."""
    leader.propose(8)
    leader.commit()
    assert leader.batches == [1, 7]
    leader.batches.clear()
    return leader


def test_a_single_writer_never_waits(leader):
    for count in range(1, 4):
        leader.propose()
        assert leader.batches == [1] * count
        leader.commit()


def test_proposals_wait_for_the_commit_of_the_last_batch(leader):
    leader.propose(3)
    assert leader.batches == [1]
    leader.commit()
    assert leader.batches == [1, 2]
    assert not leader.timers


def test_few_writers_wait_only_for_the_previous_commit(leader):
    leader.propose(group_commit.WRITERS_MIN - 1)
    leader.commit()
    leader.commit()
    leader.propose()
    assert leader.batches == [1, group_commit.WRITERS_MIN - 2, 1]


def test_many_writers_wait_for_each_other(busy):
    busy.propose()
    busy.commit()
    busy.propose(5)
    assert busy.batches == []
    busy.propose()
    assert busy.batches == [7]


def test_writers_that_do_not_come_back_are_waited_for_once(busy):
    busy.commit()
    busy.propose()
    assert busy.batches == []
    busy.wait(group_commit.WAIT_S_MAX)
    assert busy.batches == [1]
    busy.commit()
    busy.propose()
    assert busy.batches == [1, 1]


def test_a_write_after_a_pause_does_not_wait(busy):
    busy.commit()
    busy.wait(group_commit.WAIT_S_MAX)
    busy.propose()
    assert busy.batches == [1]


def test_batches_shrink_to_single_proposals_when_none_come_during_a_round(busy):
    for _ in range(30):
        busy.commit()
        busy.propose()
    assert busy.batches[:4] == [6, 5, 4, 1]


@pytest.mark.parametrize("writers", [2, 5, 100])
def test_proposals_do_not_wait_for_a_commit_that_is_late(leader, writers):
    leader.propose(writers)
    longest_s = min(writers * group_commit.WAIT_PER_WRITER_S, group_commit.WAIT_S_MAX)
    leader.wait(longest_s - 3 * group_commit.TIMER_TOLERANCE_S)
    assert leader.batches == [1]
    leader.wait(3.1 * group_commit.TIMER_TOLERANCE_S)
    assert leader.batches == [1, writers - 1]


def test_large_proposal_flushes_the_batch_immediately(busy):
    busy.propose()
    busy.propose(size=group_commit.BATCH_BYTES_MAX)
    busy.propose()
    assert busy.batches == [2]


def test_former_leader_holds_back_no_proposals(busy):
    busy.propose(2)
    busy.role = Role.FOLLOWER
    busy.touch()
    busy.step()
    assert busy.batches == [2]
    busy.group.add(busy.append, 100)
    assert (busy.last_index, busy.touched) == (11, False), "passed on without a step"


def test_failing_proposal_does_not_block_the_others(leader, caplog):
    leader.propose()
    leader.group.add(lambda: 1 / 0, 100)
    leader.propose()
    leader.commit()
    assert leader.batches == [1, 1]
    assert "ZeroDivisionError" in caplog.text
