"""The membership changes that a driver may request, and the membership that results from them.

The functions here are pure; `protocol.reconfiguration` decides when a leader may use them. Changing
one voter needs no joint configuration, since any majority of the old voters overlaps any majority
of the new ones (thesis §4.1). Changing several voters needs one (paper §6).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from raftcore import quorum
from raftcore.errors import ChangeRefused
from raftcore.types import Membership, NodeId, is_node_id


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a new node as a learner; the leader then sends it the log (thesis §4.2.1)."""

    id: NodeId
    witness: bool = False
    """Whether the node is a witness, which stores no command data as a learner or as a voter."""


@dataclass(frozen=True, slots=True)
class AddVoter:
    """Promote a caught-up learner to voter, after checking that `witness` matches its type.

    The change is rejected if the node is not yet a learner, because a voter that does not have the
    log could prevent the cluster from committing (thesis §4.2.1).
    """

    id: NodeId
    witness: bool = False
    """Whether the learner is expected to be a witness. The change is rejected on a mismatch."""


@dataclass(frozen=True, slots=True)
class Promote:
    """Promote a caught-up learner to voter, whether or not it is a witness."""

    id: NodeId


@dataclass(frozen=True, slots=True)
class Demote:
    """Demote a voter to learner."""

    id: NodeId


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a member. Its id can never be reused, so the machine must rejoin under a new id."""

    id: NodeId


Change = AddLearner | AddVoter | Promote | Demote | Remove


class JointMode(Enum):
    """Whether a change uses a joint configuration, and how that configuration ends."""

    AUTO = 1
    """Use a joint configuration only if several voters change, and leave it automatically."""
    ALWAYS = 2
    """Always use a joint configuration, and leave it automatically."""
    EXPLICIT = 3
    """Always use a joint configuration, which lasts until the driver calls `RaftCore.leave_joint`.
    """


def apply_changes(
    membership: Membership,
    changes: Sequence[Change],
    mode: JointMode,
    caught_up: Callable[[NodeId], bool],
) -> Membership:
    """Return `membership`, which must not be joint, with `changes` applied.

    The result is a joint configuration if `mode` calls for one. Raise `ChangeRefused` if a change
    is invalid.
    """
    _check_named(changes)
    target = membership
    for change in changes:
        target = _apply_change(target, change, caught_up)
    _check_voters(target)
    altered = membership.voters ^ target.voters
    if mode is JointMode.AUTO and len(altered) <= 1:
        return target
    return replace(
        target,
        learners=target.learners - membership.voters,
        voters_outgoing=membership.voters,
        learners_next=target.learners & membership.voters,
        witnesses=target.witnesses | (membership.witnesses & membership.voters),
        auto_leave=mode is not JointMode.EXPLICIT,
        removed=target.removed - membership.voters,
    )


def _check_named(changes: Sequence[Change]) -> None:
    if not changes:
        raise ChangeRefused("no change", "No change was asked for; name at least one.")
    for change in changes:
        if not isinstance(change, Change):
            raise TypeError(f"{change!r} is no change of a membership.")
        if not is_node_id(change.id):
            raise ChangeRefused(
                "bad id", f"{change.id!r} is no node id: take a text of 1 to 255 characters."
            )
    ids = [change.id for change in changes]
    for name in ids:
        if ids.count(name) > 1:
            raise ChangeRefused(
                "duplicate", f"{name!r} is named by more than one change; name it once."
            )


def after_joint(membership: Membership) -> Membership:
    """Return the membership that follows the joint configuration `membership`."""
    departed = membership.voters_outgoing - membership.voters - membership.learners_next
    return Membership(
        voters=membership.voters,
        learners=membership.learners | membership.learners_next,
        witnesses=membership.witnesses - departed,
        removed=membership.removed | departed,
    )


def _apply_change(
    membership: Membership, change: Change, caught_up: Callable[[NodeId], bool]
) -> Membership:
    name, subject = change.id, frozenset({change.id})
    voters, learners, witnesses = membership.voters, membership.learners, membership.witnesses
    match change:
        case AddLearner():
            _check_new(membership, name)
            witnesses |= subject if change.witness else frozenset()
            return replace(membership, learners=learners | subject, witnesses=witnesses)
        case AddVoter() | Promote():
            _check_learner(membership, change, caught_up)
            return replace(membership, voters=voters | subject, learners=learners - subject)
        case Demote():
            if name not in voters:
                raise ChangeRefused(
                    "unknown", f"{name!r} is not a voter of this cluster; name one."
                )
            return replace(membership, voters=voters - subject, learners=learners | subject)
    _check_known(membership, name)
    return replace(
        membership,
        voters=voters - subject,
        learners=learners - subject,
        witnesses=witnesses - subject,
        removed=membership.removed | subject,
    )


def _check_new(membership: Membership, name: NodeId) -> None:
    if name in membership.members:
        raise ChangeRefused("known", f"{name!r} is a member already; there is nothing to do.")
    if name in membership.removed:
        raise ChangeRefused(
            "removed",
            f"{name!r} was a member of this cluster and was removed. A machine that comes back "
            "does so with a new node id and empty files.",
        )


def _check_known(membership: Membership, name: NodeId) -> None:
    if name not in membership.members:
        raise ChangeRefused("unknown", f"{name!r} is not a member of this cluster; name one.")


def _check_learner(
    membership: Membership, change: AddVoter | Promote, caught_up: Callable[[NodeId], bool]
) -> None:
    name = change.id
    if name in membership.voters:
        raise ChangeRefused("known", f"{name!r} is a voter already; there is nothing to do.")
    if name in membership.removed:
        _check_new(membership, name)
    if isinstance(change, Promote):
        _check_known(membership, name)
    elif name in membership.learners and change.witness is not (name in membership.witnesses):
        kind = "a witness" if name in membership.witnesses else "no witness"
        raise ChangeRefused(
            "witnesses", f"{name!r} was added as {kind} and stays that; ask for that."
        )
    if name not in membership.learners or not caught_up(name):
        raise ChangeRefused(
            "not caught up",
            f"{name!r} does not have the log yet. Add it as a learner, and make it a voter once "
            "it has caught up.",
        )


def _check_voters(target: Membership) -> None:
    if not target.voters:
        raise ChangeRefused(
            "no voters", "No node would be left to vote; make another one a voter first."
        )
    witnesses = target.voters & target.witnesses
    if len(witnesses) >= quorum.majority(len(target.voters)):
        raise ChangeRefused(
            "witnesses",
            "Witnesses would be a majority of the voters, and could commit entries that no node "
            "stores: have more voters with data than witnesses.",
        )
