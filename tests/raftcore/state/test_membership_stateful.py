"""A stateful test that compares membership changes with a simple model."""

from __future__ import annotations

from itertools import chain, combinations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from raftcore import (
    AddLearner,
    AddVoter,
    Change,
    ChangeRefused,
    Demote,
    JointMode,
    Membership,
    Promote,
    Remove,
)
from raftcore.changes import after_joint, apply_changes
from raftcore.codec import decode_membership, encode_membership
from tests.support.hypothesis_profile import sweep_examples

NAMES = "abcdefg"
names = st.sampled_from(NAMES)
changes = st.lists(
    st.one_of(
        st.builds(AddLearner, names, st.booleans()),
        st.builds(AddVoter, names, st.booleans()),
        *(st.builds(kind, names) for kind in (Promote, Promote, Demote, Remove)),
    ),
    max_size=4,
)


def is_quorum(membership: Membership, some: frozenset[str]) -> bool:
    halves = [half for half in (membership.voters, membership.voters_outgoing) if half]
    return all(2 * len(half & some) > len(half) for half in halves)


def subsets(of: frozenset[str]) -> list[frozenset[str]]:
    parts = chain.from_iterable(combinations(sorted(of), n) for n in range(len(of) + 1))
    return [frozenset(part) for part in parts]


class MembershipMachine(RuleBasedStateMachine):
    """`kinds` is the model: each node's role once any joint configuration has been left."""

    @initialize(voters=st.frozensets(names, min_size=1, max_size=5))
    def begin(self, voters: frozenset[str]) -> None:
        self.membership = Membership(voters)
        self.before = self.membership
        self.kinds = dict.fromkeys(voters, "voter")
        self.witnesses: set[str] = set()
        self.shared: tuple[Membership, Membership] | None = None

    @precondition(lambda self: not self.membership.joint)
    @rule(
        wanted=changes,
        mode=st.sampled_from(JointMode),
        caught_up=st.one_of(st.just(frozenset(NAMES)), st.frozensets(names)),
    )
    def change(self, wanted: list[Change], mode: JointMode, caught_up: frozenset[str]) -> None:
        kinds = dict(self.kinds)
        witnesses = set(self.witnesses)
        allowed = bool(wanted) and len({c.id for c in wanted}) == len(wanted)
        for change in wanted:
            allowed = allowed and self.apply(change, kinds, witnesses, caught_up)
        voters = {name for name, kind in kinds.items() if kind == "voter"}
        majority = len(voters) // 2 + 1
        allowed = allowed and bool(voters) and len(voters & witnesses) < majority
        try:
            after = apply_changes(self.membership, wanted, mode, caught_up.__contains__)
        except ChangeRefused as rejected:
            assert not allowed, rejected
            assert str(rejected).endswith(".")
            return
        assert allowed
        altered = {name for name, kind in self.kinds.items() if kind == "voter"} ^ voters
        assert after.joint is (mode is not JointMode.AUTO or len(altered) > 1)
        assert after.auto_leave is (after.joint and mode is not JointMode.EXPLICIT)
        self.before = self.membership
        self.membership = after
        self.kinds = kinds
        self.witnesses = witnesses

    @staticmethod
    def apply(
        one: Change, kinds: dict[str, str], witnesses: set[str], caught_up: frozenset[str]
    ) -> bool:
        """Apply a change to the model, and return whether the change is allowed."""
        kind = kinds.get(one.id)
        match one:
            case AddLearner():
                kinds[one.id] = "learner"
                if one.witness:
                    witnesses.add(one.id)
                return kind is None
            case AddVoter():
                kinds[one.id] = "voter"
                fits = one.witness is (one.id in witnesses)
                return kind == "learner" and fits and one.id in caught_up
            case Promote():
                kinds[one.id] = "voter"
                return kind == "learner" and one.id in caught_up
            case Demote():
                kinds[one.id] = "learner"
                return kind == "voter"
            case Remove():
                kinds[one.id] = "removed"
                witnesses.discard(one.id)
                return kind in ("voter", "learner")

    @precondition(lambda self: self.membership.joint)
    @rule()
    def leave(self) -> None:
        self.before = self.membership
        self.membership = after_joint(self.membership)
        assert not self.membership.joint

    @invariant()
    def any_two_quorums_of_neighbours_share_a_node(self) -> None:
        # What makes a change safe: "there is no point during the transition where it is possible for two
        # leaders to be elected for the same term" (paper §6).
        if self.shared == (self.before, self.membership):
            return  # This pair has already been checked.
        self.shared = self.before, self.membership
        everybody = self.before.members | self.membership.members
        for some in subsets(everybody):
            assert not (
                is_quorum(self.before, some) and is_quorum(self.membership, everybody - some)
            )

    @invariant()
    def everybody_is_what_the_changes_say(self) -> None:
        target = after_joint(self.membership) if self.membership.joint else self.membership
        of = {
            "voter": target.voters,
            "learner": target.learners,
            "removed": target.removed,
        }
        for kind, found in of.items():
            assert found == {name for name, is_kind in self.kinds.items() if is_kind == kind}
        assert target.witnesses == self.witnesses

    @invariant()
    def no_node_has_two_roles(self) -> None:
        m = self.membership
        assert not m.learners & (m.voters | m.voters_outgoing)
        assert not m.removed & m.members
        assert m.witnesses <= m.members
        assert m.learners_next <= m.voters_outgoing - m.voters
        assert m.joint or not (m.learners_next or m.auto_leave)

    @invariant()
    def it_survives_its_encoding(self) -> None:
        assert decode_membership(encode_membership(self.membership)) == self.membership


@sweep_examples(150, quick=60)
def test_membership_changes_follow_the_model(max_examples: int) -> None:
    limits = settings(max_examples=max_examples, stateful_step_count=20)
    run_state_machine_as_test(MembershipMachine, settings=limits)
