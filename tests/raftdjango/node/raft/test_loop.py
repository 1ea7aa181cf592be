"""The loop around the core holds back only those messages that have to wait for the disk."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest import mock

import pytest

from raftcore.effects import Apply, Persist, RoleChanged, Send, SendSnapshot
from raftcore.errors import InvariantViolation
from raftcore.types import Entry, EntryKind, Role
from raftdjango.node.raft import group_commit
from raftdjango.node.raft.loop import RaftLoop
from tests.support.waiting import await_until


class Core:
    """A fake core that returns the effects that a test has prepared."""

    def __init__(self) -> None:
        self.effects: list = []
        self.heard: list = []
        self.taken = 0
        self.role = Role.LEADER
        self.last_index = self.commit_index = self.applied_index = 0
        self.announces_writes = False
        self.due: int | None = None
        self.error: Exception | None = None

    def take_effects(self):
        if self.error:
            raise self.error
        self.taken += 1
        effects, self.effects = self.effects, []
        return effects

    def receive(self, message, now_ms):
        self.heard.append(message)

    def persisted(self, ticket, now_ms):
        self.heard.append(ticket)

    def applied(self, index):
        self.heard.append(("applied", index))

    def snapshot_sent(self, to, message, now_ms, *, ok):
        self.heard.append((to, message, ok))

    def read_index(self, now_ms):
        return 1

    def next_timer(self):
        return self.due

    def handle_timer(self, now_ms):
        self.due = None
        self.heard.append("timer")


class Driver:
    """A Raft loop whose callbacks record their arguments in lists."""

    def __init__(self) -> None:
        self.core = Core()
        self.persists: list = []
        self.sent: list = []
        self.flushed: list = []
        """The numbers of sends and of writes at each flush."""
        self.applies: list = []
        self.compactions: list = []
        self.roles: list = []
        self.reads: list = []
        self.failures: list = []
        self.raft_loop = RaftLoop(
            self.core,
            asyncio.get_running_loop(),
            persist=self.persists.append,
            send=lambda to, message: self.sent.append((to, message)),
            flush=lambda: self.flushed.append((len(self.sent), len(self.persists))),
            apply=self.applies.append,
            compact=self.compactions.append,
            on_role=self.roles.append,
            on_reads=self.reads.append,
            on_failure=self.failures.append,
        )

    async def turn(self, *effects) -> None:
        self.core.effects += effects
        self.raft_loop.schedule_step()
        await asyncio.sleep(0)


def entry(index: int) -> Entry:
    return Entry(index, 1, EntryKind.COMMAND, 0, b"")


def on_loop(test):
    """Run an async test with a driver."""

    def run() -> None:
        async def made() -> None:
            await test(Driver())

        asyncio.run(made())

    run.__name__ = test.__name__
    run.__doc__ = test.__doc__
    return run


@on_loop
async def test_a_send_waits_for_its_ticket_and_others_do_not(driver):
    await driver.turn(Persist(None, (entry(1),), 1), Send("a", "vote", 1), Send("b", "append", 0))
    assert driver.sent == [("b", "append")]
    driver.raft_loop.persisted(1)
    assert driver.sent == [("b", "append"), ("a", "vote")]


@on_loop
async def test_messages_are_flushed_before_the_local_write(driver):
    await driver.turn(Persist(None, (entry(1),), 1), Send("a", "append", 0), Send("b", "vote", 1))
    assert driver.flushed == [(1, 0)], "with the send, before the write"
    assert len(driver.persists) == 1
    driver.raft_loop.persisted(1)
    assert driver.flushed == [(1, 0), (2, 1)], "an acknowledgement need not wait for a turn"


@on_loop
async def test_role_change_is_reported_before_entries_are_applied(driver):
    """Otherwise a proposal whose entry was overwritten would be sent to the former leader."""
    driver.raft_loop._apply = lambda entries: driver.applies.append(len(driver.roles))
    await driver.turn(Apply((entry(1),), 0), RoleChanged(Role.FOLLOWER, 2, "b"))
    assert driver.applies == [1]


async def steps_after(driver, feed) -> int:
    before = driver.core.taken
    feed()
    await asyncio.sleep(0)
    return driver.core.taken - before


@on_loop
async def test_waiting_proposals_are_appended_in_the_step_that_follows_a_commit(driver):
    raft_loop = driver.raft_loop
    core = driver.core

    def append():
        core.last_index += 1
        core.effects.append(Persist(None, (entry(core.last_index),), core.last_index))
        raft_loop.schedule_step()

    propose = partial(raft_loop.group_commit.add, append, 100)
    with mock.patch.multiple(group_commit, WAIT_PER_WRITER_S=600, WAIT_S_MAX=600):
        assert [await steps_after(driver, propose) for _ in range(2)] == [1, 0]
        core.commit_index = 1
        assert await steps_after(driver, partial(raft_loop.receive, "acknowledgement")) == 1
    assert [persist.ticket for persist in driver.persists] == [1, 2]
    assert await steps_after(driver, lambda: None) == 0


@on_loop
async def test_disk_and_applier_bring_a_step_only_if_something_waits_for_them(driver):
    raft_loop = driver.raft_loop
    core = driver.core
    persisted = partial(raft_loop.persisted, 1)
    applied = partial(raft_loop.applied, 0)
    assert [await steps_after(driver, notify) for notify in (persisted, applied)] == [0, 0]
    core.commit_index = 1
    assert [await steps_after(driver, notify) for notify in (persisted, applied)] == [1, 1]
    await driver.turn(Apply((entry(1),), 0))
    core.announces_writes = True
    assert await steps_after(driver, persisted) == 1, "a follower may commit by this write"
    core.announces_writes = False
    core.role = Role.CANDIDATE
    assert await steps_after(driver, persisted) == 1, "its own vote may decide"


@on_loop
async def test_a_later_ticket_covers_earlier_ones_and_not_the_reverse(driver):
    await driver.turn(Send("a", "one", 1), Send("a", "three", 3), Send("a", "two", 2))
    driver.raft_loop.persisted(2)
    assert [message for _, message in driver.sent] == ["one", "two"]
    driver.raft_loop.persisted(3)
    assert [message for _, message in driver.sent] == ["one", "two", "three"]


@on_loop
async def test_inputs_of_one_loop_iteration_form_one_batch(driver):
    for message in range(100):
        driver.raft_loop.receive(message)
    await asyncio.sleep(0)
    assert driver.core.heard == list(range(100))
    assert driver.core.taken == 1


@on_loop
async def test_role_change_is_reported(driver):
    change = RoleChanged(Role.LEADER, 2, "me")
    await driver.turn(change)
    assert driver.roles == [change]


@on_loop
async def test_snapshot_request_is_resumed_once_and_only_on_demand(driver):
    await driver.turn(SendSnapshot("b", "snapshot", 0))
    assert driver.core.heard == driver.sent == []
    driver.raft_loop.resume_after_snapshots()
    driver.raft_loop.resume_after_snapshots()
    assert driver.core.heard == [("b", "snapshot", True)]


@on_loop
async def test_the_timer_fires_when_the_core_wants_it(driver):
    driver.core.due = 0
    await driver.turn()
    await await_until(lambda: "timer" in driver.core.heard, "the timer")


@on_loop
async def test_invariant_violation_stops_the_loop(driver):
    driver.core.error = InvariantViolation("two leaders in one term")
    await driver.turn()
    assert isinstance(driver.failures[0], InvariantViolation)
    driver.core.error = None
    driver.raft_loop.receive("more")
    await driver.turn(Send("a", "vote", 0))
    assert driver.sent == []
    assert driver.core.heard == []


@pytest.mark.parametrize("name", ["_persist", "_send", "_flush", "_apply", "_on_role"])
def test_failing_effect_stops_the_loop(name):
    """The core does not repeat an effect, so the node would otherwise stall silently."""

    async def made() -> None:
        driver = Driver()

        def fail(*arguments):
            raise RuntimeError("no")

        setattr(driver.raft_loop, name, fail)
        role = RoleChanged(Role.LEADER, 2, "me")
        await driver.turn(Send("a", "vote", 0), Persist(None, (), 1), Apply((entry(1),), 0), role)
        assert len(driver.failures) == 1
        await driver.turn(Send("a", "vote", 0))
        assert driver.core.effects != [], "nothing more is taken"

    asyncio.run(made())


def test_failing_deferred_send_stops_the_loop():
    async def made() -> None:
        driver = Driver()
        await driver.turn(Send("a", "vote", 1))
        driver.raft_loop._send = lambda to, message: 1 / 0
        driver.raft_loop.persisted(1)
        assert len(driver.failures) == 1

    asyncio.run(made())


@pytest.mark.parametrize("name", ["receive", "persisted", "applied"])
def test_an_error_in_any_input_stops_the_loop(name):
    async def made() -> None:
        driver = Driver()

        def fail(*arguments):
            raise InvariantViolation("no")

        setattr(driver.core, name, fail)
        getattr(driver.raft_loop, name)(1)
        await driver.turn(Send("a", "vote", 0))
        assert len(driver.failures) == 1
        assert driver.sent == []

    asyncio.run(made())
