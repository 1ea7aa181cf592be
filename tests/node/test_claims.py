"""Claims between nodes that are objects in a list: who has them, who is held back, who is forgotten."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftcore.types import Role
from raftdjango.node.peers.peer_pb2 import ForwardAnswer, Turn
from raftdjango.node.peers.port import Forward
from raftdjango.node.writes import claim_keeper, claims
from raftdjango.node.writes import forwards as forwards_module
from raftdjango.node.writes.claims import Claims
from raftdjango.node.writes.forwards import Forwards
from raftdjango.node.writes.intake import NotAppended, Placement
from raftdjango.writeset import (
    Barrier,
    BlindDelete,
    Claim,
    Command,
    KeyLease,
    Table,
    WriteSet,
    encode_command,
)
from raftdjango.writeset.claims import encode_claims

NOTES = Table("note", ("id", "text"), (0,))
WRITE = encode_command(Command(b"w", 0, WriteSet(1, (BlindDelete(NOTES, ((1,),)),))))


def rows(*keys: int) -> bytes:
    """Claims on notes, as they travel; `WRITE` is of the first."""
    return encode_claims([Claim("note", (), (key,)) for key in keys])


class World:
    """Nodes by name, the time, and the messages that are on their way."""

    def __init__(self) -> None:
        self.time = 100.0
        self.nodes: dict[str, Node] = {}
        self.mail: list[tuple[str, str, Any]] = []
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.earlier: set[str] = set()
        """Nodes of the release before claims on rows."""

    def deliver(self) -> None:
        """Carry messages until there are none."""
        while self.mail:
            sender, to, item = self.mail.pop(0)
            if isinstance(item, Turn) and self.earlier & {sender, to}:
                if item.kind > Turn.END:
                    continue  # It has no such words, and passes over them.
                item = Turn(
                    token=item.token, kind=item.kind, index=item.index, longest_ms=item.longest_ms
                )
            self.nodes[to].receive(sender, item)

    def pass_time(self, seconds: float, *silent: str) -> None:
        """Time passes; nodes sweep as often as real ones do, and all but the silent ones are heard."""
        end = self.time + seconds
        while self.time < end:
            self.time += 0.05
            for due, callback in [timer for timer in self.timers if timer[0] <= self.time]:
                self.timers.remove((due, callback))
                callback()
            for node in self.nodes.values():
                node.claims.sweep()
            self.mail = [mail for mail in self.mail if mail[0] not in silent]
            self.deliver()


class Log:
    last_index = 0


class Node:
    """What a node's claims stand on; its own `proposals` and `transport`."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.node_id = name
        self.leader: str | None = "n1"
        self.role = Role.LEADER if name == "n1" else Role.FOLLOWER
        self.stopping = False
        self.applied_index = 0
        self.core: Any = Log()
        self.transport: Any = self
        self.proposals: Any = self
        self.appended: list[bytes] = []
        self.answers: list[ForwardAnswer] = []
        self.told: dict[bytes, bool] = {}
        """What became of each block's latest request."""
        self.taken: tuple[int, ...] = ()
        self.placed: list[bytes] = []
        self.claims = Claims(self, call_later=self.call_later)
        self.forwards = Forwards(self)
        world.nodes[name] = self

    def now(self) -> float:
        return self.world.time

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.world.timers.append((self.world.time + delay_s, callback))

    def queue(self, to: str, item: Any) -> None:
        self.send(to, item)

    def send(self, to: str, item: Any) -> None:
        self.world.mail.append((self.node_id, to, item))

    def receive(self, sender: str, item: Any) -> None:
        if isinstance(item, Turn):
            self.claims.on_turn(sender, item)
        elif isinstance(item, Forward):
            self.forwards.take(sender, item)
        else:
            self.answers.append(item)

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        if self.role is not Role.LEADER:
            return NotAppended.NOT_LEADER
        if self.claims.keeper.holds_back(proposal_id, command):
            return NotAppended.HELD
        self.appended.append(proposal_id)
        self.core.last_index += 1
        self.claims.keeper.appended(proposal_id, self.core.last_index, b"")
        return self.core.last_index, 1

    def place(self, proposal_id: bytes) -> None:
        self.placed.append(proposal_id)

    def take(
        self, token: bytes, rows: bytes = b"", timeout_s: float = 10.0, **options: Any
    ) -> None:
        """A worker of this node asks for rows, or for everything; what it is told is in `told`."""
        self.told.pop(token, None)

        def told(end: Turn) -> None:
            assert token not in self.told, "told twice"
            self.told[token] = end.kind == Turn.GRANTED
            self.taken = tuple(end.taken)

        deadline = self.world.time + timeout_s
        self.claims.claim(token, rows, deadline=deadline, told=told, **options)
        self.world.deliver()

    def end(self, token: bytes) -> None:
        self.claims.end(token)
        self.world.deliver()

    def forward(self, proposal_id: bytes, command: bytes = WRITE) -> None:
        """A worker of this node writes."""
        self.send("n1", Forward(proposal_id, command))
        self.world.deliver()

    def apply(self, index: int) -> None:
        self.applied_index = index
        self.claims.on_applied()
        self.world.deliver()


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def nodes(world: World) -> Iterator[list[Node]]:
    yield [Node(world, name) for name in ("n1", "n2", "n3")]
    assert not world.mail


def test_the_holder_waits_until_it_sees_all_that_came_before(world: World, nodes) -> None:
    leader, follower, _ = nodes
    leader.core.last_index = 7
    follower.take(b"t")
    follower.apply(6)
    assert follower.told == {}
    follower.apply(7)
    assert follower.told == {b"t": True}


def test_meanwhile_other_nodes_writes_are_held_back_and_then_go_on_in_their_order(
    world: World, nodes
) -> None:
    leader, follower, other = nodes
    follower.take(b"t")
    other.forward(b"one")
    other.forward(b"two")
    assert leader.append(b"own", WRITE) is NotAppended.HELD
    assert leader.appended == []
    assert other.answers == []
    follower.forward(b"t")
    assert leader.appended == [b"t", b"one", b"two"]
    assert [answer.index for answer in other.answers] == [2, 3]
    assert leader.placed == [b"one", b"two", b"own"]


@pytest.mark.parametrize("body", [Barrier(), KeyLease("note", 16)])
def test_what_changes_no_rows_goes_on(nodes, body) -> None:
    leader, follower, other = nodes
    follower.take(b"t")
    other.forward(b"lease", encode_command(Command(b"lease", 0, body)))
    assert leader.appended == [b"lease"]


def test_one_at_a_time_in_the_order_in_which_they_came(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"first")
    leader.take(b"second")
    other.take(b"third")
    assert (follower.told, leader.told, other.told) == ({b"first": True}, {}, {})
    follower.forward(b"first")
    world.pass_time(0.05)
    leader.apply(1)
    assert (leader.told, other.told) == ({b"second": True}, {})
    leader.claims.end(b"second")
    world.pass_time(0.05)
    other.apply(1)
    assert other.told == {b"third": True}
    assert leader.claims.keeper.granted == 3


def test_after_a_turn_the_others_have_as_long_for_themselves(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"first")
    other.take(b"second")
    other.forward(b"large")
    world.pass_time(1.0)
    follower.end(b"first")
    follower.forward(b"small")
    world.pass_time(0.8)
    assert leader.appended == [b"large", b"small"]
    assert other.told == {}
    world.pass_time(0.4)
    other.apply(2)
    assert other.told == {b"second": True}


def test_a_turn_that_is_given_back_unused_lets_the_others_go_on(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"t")
    other.forward(b"write")
    follower.end(b"t")
    assert leader.appended == [b"write"]
    assert [len(node.claims) for node in nodes] == [0, 0, 0]


def test_a_turn_has_an_end_however_busy_its_holder_is(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"t")
    other.forward(b"write")
    world.pass_time(claim_keeper.TURN_S_MAX - 0.1)
    assert leader.appended == []
    world.pass_time(0.2)
    assert leader.appended == [b"write"]
    assert leader.claims.keeper.timed_out == 1
    follower.forward(b"t")
    assert leader.appended == [b"write", b"t"], "too late for the turn, not for the log"


@pytest.mark.parametrize(
    ("asked_s", "lasts_s"), [(0.5, 0.5), (8.0, 8.0), (1e6, claim_keeper.LONGEST_S)]
)
def test_a_turn_lasts_as_long_as_was_asked_for(
    world: World, nodes, asked_s: float, lasts_s: float
) -> None:
    leader, follower, other = nodes
    follower.take(b"t", longest_s=asked_s)
    other.forward(b"write")
    world.pass_time(lasts_s - 0.1)
    assert leader.appended == []
    world.pass_time(0.2)
    assert leader.appended == [b"write"]


def test_a_node_that_is_not_heard_of_loses_its_turn_and_its_place(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"first")
    follower.take(b"second")
    other.take(b"third")
    world.pass_time(claim_keeper.SILENCE_S / 2, "n2")
    assert leader.claims.keeper.holder == "n2"
    world.pass_time(claim_keeper.SILENCE_S, "n2")
    assert (leader.claims.keeper.holder, len(leader.claims.keeper)) == ("n3", 1), "n2 is forgotten"
    world.pass_time(claim_keeper.SILENCE_S * 2, "n2")
    assert other.told == {b"third": True}
    assert leader.claims.keeper.timed_out == 2, "n2's, and the third after its time"
    assert leader.claims.keeper.granted == 2, "nothing was given to a silent node"


def test_a_lost_word_is_said_again(world: World, nodes) -> None:
    _, follower, _ = nodes
    deadline = world.time + 10
    follower.claims.claim(
        b"t", deadline=deadline, told=lambda _: follower.told.update({b"t": True})
    )
    world.mail.clear()  # the request
    world.pass_time(claims.REPEAT_S)
    assert follower.told == {b"t": True}


def test_a_lost_grant_is_said_again(world: World, nodes) -> None:
    _, follower, _ = nodes
    follower.take(b"t")
    world.nodes["n2"].told.clear()
    follower.claims.end(b"t")
    world.mail.clear()  # the end: the leader thinks it has it still
    follower.take(b"t")
    assert follower.told == {b"t": True}


def test_a_grant_for_a_request_that_has_ended_is_given_back(world: World, nodes) -> None:
    """A request that was overtaken by its own end."""
    leader, follower, _ = nodes
    follower.send("n1", Turn(token=b"ghost", kind=Turn.TAKE))
    world.deliver()
    assert leader.claims.keeper.holder is None
    assert leader.claims.keeper.granted == 1


def test_a_worker_is_told_when_no_turn_came_in_time(world: World, nodes) -> None:
    _, follower, _ = nodes
    follower.leader = None
    follower.take(b"t", timeout_s=0.5)
    world.pass_time(0.6)
    assert follower.told == {b"t": False}
    assert len(follower.claims) == 0


def lead(world: World, name: str) -> None:
    """Another node is elected, and learns it first."""
    for node in sorted(world.nodes.values(), key=lambda node: node.node_id != name):
        node.leader = name
        node.role = Role.LEADER if node.node_id == name else Role.FOLLOWER
        node.claims.on_leader()
        node.forwards.let_all_go()
    world.deliver()


def test_another_leader_is_asked_anew_and_the_old_one_holds_back_no_writes(
    world: World, nodes
) -> None:
    old, follower, new = nodes
    old.take(b"other")
    follower.take(b"t")
    new.forward(b"write")
    lead(world, "n3")
    assert [answer.result for answer in new.answers] == [ForwardAnswer.NOT_LEADER]
    assert (old.appended, len(old.claims.keeper), old.claims.keeper.holder) == ([], 0, None)
    assert (new.claims.keeper.holder, follower.told) == ("n1", {})
    old.end(b"other")
    world.pass_time(claim_keeper.GATHER_S)
    assert follower.told == {b"t": True}


def test_what_blocks_have_outlives_the_leader_that_granted_it(world: World, nodes) -> None:
    old, follower, new = nodes
    follower.take(b"first", rows(1, 2))
    old.take(b"second", rows(1, 2, 3), wanted=Turn.SKIP)
    assert old.taken == (0, 1)
    new.take(b"third", rows(3))
    lead(world, "n3")
    world.pass_time(2 * claim_keeper.GATHER_S)
    assert (new.claims.keeper.rows, new.told) == (3, {}), "not even its own workers come first"
    assert new.append(b"write", WRITE) is NotAppended.HELD
    follower.end(b"first")
    assert new.append(b"write", WRITE) is not NotAppended.HELD
    old.end(b"second")
    new.apply(1)
    assert new.told == {b"third": True}


def test_a_word_to_the_leader_before_does_not_cost_a_block_its_rows(world: World, nodes) -> None:
    _, follower, new = nodes
    follower.take(b"t", rows(1))
    world.pass_time(1.0, "n1", "n3")
    new.leader, new.role = "n3", Role.LEADER
    new.claims.on_leader()
    follower.send("n3", Turn(token=b"t", kind=Turn.HOLD))
    world.deliver()
    lead(world, "n3")
    assert new.claims.keeper.rows == 1


def test_the_followers_say_nothing_about_turns(world: World, nodes) -> None:
    _, follower, other = nodes
    follower.send("n3", Turn(token=b"t", kind=Turn.TAKE))
    world.deliver()
    assert len(other.claims) == 0


def test_who_has_claims_is_bounded(world: World, nodes, monkeypatch) -> None:
    leader, follower, other = nodes
    monkeypatch.setattr(claims, "CLAIMING_BLOCKS_MAX", 1)
    monkeypatch.setattr(claim_keeper, "CLAIMING_BLOCKS_MAX", 1)
    follower.take(b"one")
    follower.take(b"two")
    assert follower.told[b"two"] is False
    other.take(b"three")
    assert other.told == {b"three": False}
    assert len(leader.claims.keeper) == 1


def test_what_is_held_back_is_bounded(world: World, nodes, monkeypatch) -> None:
    leader, follower, other = nodes
    monkeypatch.setattr(forwards_module, "HELD_FORWARDS_MAX", 1)
    follower.take(b"t")
    other.forward(b"one")
    other.forward(b"one")
    other.forward(b"two")
    assert [(a.proposal_id, a.result) for a in other.answers] == [(b"two", ForwardAnswer.BUSY)]
    monkeypatch.setattr(forwards_module, "HELD_FORWARDS_MAX", 9)
    monkeypatch.setattr(forwards_module, "HELD_BYTES_MAX", 1)
    other.forward(b"three")
    assert other.answers[-1].proposal_id == b"three"
    assert len(leader.forwards) == 1


def test_who_has_lost_its_turn_does_not_get_in_line_again_by_itself(world: World, nodes) -> None:
    leader, follower, _ = nodes
    follower.take(b"t")
    world.pass_time(2 * claim_keeper.TURN_S_MAX)
    assert leader.claims.keeper.granted == 1
    assert len(leader.claims.keeper) == 0


# -- claims on rows --------------------------------------------------------------------------------


def test_claims_on_other_rows_go_side_by_side_and_hold_back_no_other_writes(nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    leader.take(b"two", rows(2))
    assert (follower.told, leader.told) == ({b"one": True}, {b"two": True})
    other.forward(b"held")
    free = encode_command(Command(b"w", 0, WriteSet(1, (BlindDelete(NOTES, ((5,),)),))))
    other.forward(b"free", free)
    leader.append(b"two", WRITE)
    assert leader.appended == [b"free", b"two"], "a holder of rows waits for no other's commit"
    follower.forward(b"one")
    assert leader.appended == [b"free", b"two", b"one", b"held"]


def test_rows_are_handed_over_at_once_behind_what_was_held_back(world: World, nodes) -> None:
    """No timer runs, and the next one sees what the writes in between have done."""
    leader, follower, other = nodes
    follower.take(b"first", rows(1))
    other.take(b"second", rows(1), until_applied=False)
    leader.append(b"own", WRITE)
    other.forward(b"write")
    assert other.told == {}
    follower.forward(b"first")
    assert leader.appended == [b"first", b"write"]
    assert leader.placed == [b"own", b"write"]
    assert other.told == {b"second": True}
    assert other.applied_index == 0


def test_what_is_taken_is_said_at_once_if_it_is_not_to_be_waited_for(nodes) -> None:
    _, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(3, 1), wanted=Turn.NOWAIT)
    assert (other.told, other.taken) == ({b"two": False}, (1,))
    assert len(other.claims) == 0
    other.take(b"two", rows(3, 1), wanted=Turn.SKIP)
    assert (other.told, other.taken) == ({b"two": True}, (1,))


def test_two_blocks_that_wait_for_each_other_are_told(nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(2))
    follower.take(b"one", rows(2))
    other.take(b"two", rows(1))
    assert (follower.told, other.told) == ({}, {b"two": False})
    other.end(b"two")
    assert follower.told == {b"one": True}
    assert leader.claims.keeper.rows == 2


def test_who_gives_up_keeps_the_rows_it_has(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(2))
    other.take(b"two", rows(1), timeout_s=0.5)
    world.pass_time(0.6)
    assert other.told == {b"two": False}
    follower.end(b"one")
    assert leader.claims.keeper.rows == 1
    follower.take(b"three", rows(1))
    assert follower.told[b"three"]


def test_rows_are_said_once_and_then_only_that_they_are_waited_for(world: World, nodes) -> None:
    _, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(1, *range(100, 200)))
    said: list[Turn] = []
    send = other.send
    other.send = lambda to, item: (said.append(item), send(to, item))  # type: ignore[method-assign]
    world.pass_time(3.0)
    assert len(said) > 5
    assert all(item.kind == Turn.HOLD and not item.rows for item in said)


def test_a_leader_that_has_forgotten_a_block_is_told_again(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(1))
    world.pass_time(2 * claim_keeper.SILENCE_S, "n3")
    assert len(leader.claims.keeper) == 1
    world.pass_time(2 * claims.REPEAT_S)
    follower.end(b"one")
    assert other.told == {b"two": True}


def test_a_lost_answer_to_one_that_waits_is_said_again(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    other.take(b"two", rows(1))
    follower.claims.end(b"one")
    sender, _, word = world.mail.pop()
    leader.receive(sender, word)
    world.mail.clear()  # the grant
    world.pass_time(2 * claims.REPEAT_S)
    assert other.told == {b"two": True}


def test_a_claim_on_rows_has_an_end_that_all_others_can_wait_for(world: World, nodes) -> None:
    leader, follower, other = nodes
    follower.take(b"one", rows(1))
    other.forward(b"write")
    world.pass_time(claim_keeper.ROWS_S_MAX - 0.1)
    assert leader.appended == []
    world.pass_time(0.2)
    assert leader.appended == [b"write"]
    assert leader.claims.keeper.timed_out == 1
    world.pass_time(1.0)
    assert len(follower.claims) == 0, "nothing is said about it any more"


def test_while_a_turn_rests_rows_do_not_wait_behind_it(world: World, nodes) -> None:
    _, follower, other = nodes
    follower.take(b"long")
    other.take(b"next")
    other.forward(b"write")
    other.take(b"row", rows(7))
    world.pass_time(1.0)
    follower.end(b"long")
    other.apply(1)
    assert other.told == {b"row": True}
    other.end(b"row")
    world.pass_time(1.1)
    assert other.told[b"next"]


def test_a_turn_comes_when_the_rest_is_over_even_if_the_timer_is_early(world: World, nodes) -> None:
    _, follower, other = nodes
    follower.take(b"long")
    other.take(b"next", until_applied=False)
    other.forward(b"write")
    world.pass_time(1.0)
    follower.end(b"long")
    ((due, callback),) = world.timers
    world.time = due - 0.001
    callback()
    world.deliver()
    assert other.told == {b"next": True}


def test_after_claims_on_rows_no_turn_has_to_rest(world: World, nodes) -> None:
    _, follower, other = nodes
    follower.take(b"row", rows(1))
    other.take(b"turn", until_applied=False)
    other.forward(b"write")
    world.pass_time(1.0)
    follower.end(b"row")
    assert other.told == {b"turn": True}


def test_more_rows_than_there_is_room_for_are_refused(world: World, nodes, monkeypatch) -> None:
    leader, follower, _ = nodes
    monkeypatch.setattr(claim_keeper, "CLAIMED_ROWS_MAX", 3)
    monkeypatch.setattr(claim_keeper, "CLAIMED_ROWS_TOTAL_MAX", 5)
    follower.take(b"one", rows(1, 2, 3, 4))
    follower.take(b"two", rows(1, 2, 3))
    for _ in range(5):
        follower.take(b"two", rows(1))  # It has that already.
    follower.take(b"three", rows(4, 5, 6))
    follower.take(b"four", b"\xc1 no claims")
    monkeypatch.setattr(claims, "CLAIM_BYTES_MAX", 5)
    follower.take(b"five", rows(8))
    assert follower.told == {
        b"one": False,
        b"two": True,
        b"three": False,
        b"four": False,
        b"five": False,
    }
    assert len(leader.claims.keeper) == 1


# -- with nodes of the release before --------------------------------------------------------------


def test_an_earlier_leader_takes_a_claim_on_rows_for_one_on_everything(world: World, nodes) -> None:
    leader, follower, other = nodes
    world.earlier = {"n1"}
    follower.take(b"one", rows(1))
    other.take(b"two", rows(2), wanted=Turn.NOWAIT)
    assert (follower.told, other.told) == ({b"one": True}, {})
    assert leader.claims.keeper.holder == "n2"
    follower.take(b"one", rows(3))
    world.pass_time(1.0)
    assert follower.told == {b"one": True}
    follower.forward(b"one")
    world.pass_time(0.1)
    other.apply(1)
    assert other.told == {b"two": True}


def test_an_earlier_node_has_turns_as_ever(world: World, nodes) -> None:
    leader, follower, other = nodes
    world.earlier = {"n2"}
    other.take(b"row", rows(1))
    # Said by a node that does not number its requests.
    follower.claims._requests = -1
    follower.take(b"turn")
    assert follower.told == {}
    other.end(b"row")
    assert follower.told == {b"turn": True}
    assert leader.claims.keeper.holder == "n2"
