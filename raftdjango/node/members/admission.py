"""Decides which machines are admitted to a cluster, and which are turned away.

Any member may answer a request to join. It calls `decide`, which returns the outcome of the first
rule in `RULES` that applies. This module does no I/O: `join_requests.py` gathers the facts and
carries out the decision. A rejected machine keeps asking, so a rule rejects it only while it applies.

No invitation is needed. A machine that knows the secret and has an unused name is admitted. Taking
over a member's name is harder, because a silent member may only be restarting. The member must be
silent, and the machine must also answer at the member's address, name the member's incarnation (the
random id of its data directory), or have been announced with `raftctl add` or `raftctl replace`.
The exception is a first member that has never run: any machine with the cluster's `NODES` may take
its name.

These checks turn a machine away too, outside of `RULES`. Paths begin in `raftdjango/node/`.

Before the request is sent, on the joining machine:

* Its raftnode does not start if its files belong to another node or cluster, or if it has a database
  with data but a new `DATA_DIR` (`startup_checks.py`, `../data_dir/identity.py`).
* Its raftnode does not start if its disk is a clone: the original still runs, or the clone has new
  addresses for all members while one still answers at its old address. This finding is stored, so
  it outlasts the original (`guards/cloned_disks.py`).
* It does not ask a member whose release is too old (`members/fetching.py`).

Before `decide` is called, on the member:

* A request must be signed with the cluster's `SECRET` or one of its fallbacks (`link/signing.py`).

After `decide` has admitted a machine:

* The join fails, and the machine asks again, if the change of members cannot be committed
  (`members/join_requests.py`).
* A member that has lost its log does not rejoin a different cluster (`members/fetching.py`).

Whenever two nodes exchange Raft messages, including nodes that never ask to join, such as the
machines that form the cluster and members that restart:

* `Roster.admit` (`link/roster.py`) rejects a peer that belongs to another cluster, is not in the
  table of members, or has a member's name but another incarnation. Unless both nodes know the
  cluster's id, it also rejects a peer whose `NODES` differ from those that form the cluster. A
  rejected machine that has no data then asks to join, and `RULES` decide.
* A peer whose release is older than `OLDEST_SUPPORTED` is rejected (`link/signing.py`,
  `link/old_peers.py`).
* A clone is rejected by every node that is connected to the original (`Transport.admit_stream`).
* Two clusters are never merged. One of them leaves service (`guards/split_brain.py`).
* Members that have committed different entries ignore each other (`guards/lost_writes.py`).

Replicas are not members. They need only the secret and a supported release, and never ask to join.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.entries import MEMBERS_FORMAT_VERSION, MemberRole, member_id, member_name
from raftdjango.node.link.roster import JOIN_AGAIN
from raftdjango.node.problems import CLONE_ADVICE
from raftdjango.wire.releases import is_supported, too_old

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.system_tables.members import MemberRow


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """A machine that asks to join, as its request describes it."""

    name: str
    incarnation: bytes
    url: str
    release: str
    level: int
    """The highest format level that the machine supports."""
    wants_to_observe: bool
    """Whether the machine asks to be a member without a vote."""
    is_self_joining: bool
    """Whether the machine has no data and was started without `--join`."""
    former_incarnation: bytes
    """The incarnation under which the machine was a member until it lost its log, if any."""

    @property
    def member_id(self) -> str:
        """The id under which Raft will know the machine."""
        return member_id(self.name, self.incarnation)

    @property
    def is_rejoining(self) -> bool:
        """Whether the machine is a member that has lost its log."""
        return bool(self.former_incarnation)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """What the answering member knows about its cluster, and about the applicant's place in it."""

    has_formed: bool
    level: int
    has_leader: bool
    has_caught_up: bool
    """Whether this member has caught up with a leader since it started."""
    split_brain: str
    """The problem, if this cluster has yielded to another cluster or is still checking for one."""
    has_outdated_addresses: bool
    """Whether the table of members still has addresses from before the cluster moved."""
    voter_ids: frozenset[str]
    removed_ids: frozenset[str]
    live_ids: frozenset[str]
    """The leader, this member, and the members that the leader has heard from recently."""
    namesake: MemberRow | None
    """The member that has the applicant's name, if any."""
    is_expected: bool
    """Whether an operator has announced the applicant, or its earlier request was committed."""
    is_first_member: bool
    """Whether the applicant was in `NODES` when the cluster formed, and no other incarnation has
    been recorded under its name.
    """
    has_same_nodes: bool
    """Whether the applicant's `NODES` match those of the cluster."""
    snapshot_index: int
    """The index from which the leader's log can continue a first member's snapshot.

    It is 0 if the leader still has all the entries that the member needs.
    """


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of calling the address of the member whose name the applicant claims.

    An applicant that has lost its log fails the probe if another process answers there as that
    member, because the applicant is then a clone. Any other applicant passes only if the applicant
    itself answers at that address.
    """

    member: MemberRow
    failure: str | None
    """What was found at the address, or None if the applicant has passed."""


@dataclass(frozen=True, slots=True)
class Case:
    """All the facts on which a request is decided."""

    applicant: Applicant
    cluster: ClusterView
    probe: Probe | None = None
    """None until a decision has asked for the probe."""

    @property
    def has_failed_probe(self) -> bool:
        """Whether the namesake's address was probed, and the applicant did not pass."""
        return self.probe is not None and self.probe.failure is not None

    @property
    def is_name_in_use(self) -> bool:
        """Whether a member that is not being removed has the applicant's name."""
        namesake = self.cluster.namesake
        return namesake is not None and namesake.role is not MemberRole.LEAVING

    @property
    def was_name_removed(self) -> bool:
        """Whether the last member with the applicant's name was removed, or is being removed."""
        if self.cluster.namesake is not None:
            return self.cluster.namesake.role is MemberRole.LEAVING
        return self.applicant.name in map(member_name, self.cluster.removed_ids)

    @property
    def is_namesake_live(self) -> bool:
        """Whether another machine is running as a member under the applicant's name."""
        namesake = self.cluster.namesake
        if namesake is None or namesake.node_id == self.applicant.member_id:
            return False
        return namesake.node_id in self.cluster.live_ids

    @property
    def is_still_a_member(self) -> bool:
        """Whether the name of a rejoining applicant belongs to its former or its new incarnation."""
        namesake = self.cluster.namesake
        if namesake is None or namesake.role is MemberRole.LEAVING:
            return False
        if namesake.node_id == self.applicant.member_id:
            return True
        return namesake.incarnation in {b"", self.applicant.former_incarnation}

    @property
    def is_unannounced(self) -> bool:
        """Whether the applicant is neither expected nor a member that has lost its log."""
        return not self.cluster.is_expected and not self.applicant.is_rejoining

    @property
    def release_error(self) -> str:
        """The message for an applicant whose release is too old."""
        return too_old("The joining machine", self.applicant.release)


class Outcome(Enum):
    """What the member does about a request."""

    REJECT = auto()
    PROBE = auto()
    """Probe the namesake's address, and then decide again with the result and fresh facts."""
    USE_LOG = auto()
    """The applicant is a member already, and receives the log from the leader."""
    USE_SNAPSHOT = auto()
    """The applicant is a member already, but must download a snapshot."""
    ADMIT = auto()
    """Add the applicant to the table of members, in place of its namesake if it has one."""


@dataclass(frozen=True, slots=True)
class Rule:
    """One row of `RULES`."""

    name: str
    applies: Callable[[Case], bool]
    outcome: Outcome
    message: str = ""
    """A format string for the applicant's log and status. "It" means the answering member."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome of a request, with the name of the rule that decided it."""

    rule: str
    outcome: Outcome
    message: str


_LEVEL_TOO_LOW = (
    "the cluster uses format level {cluster.level}, but this machine's release of raftdjango "
    "supports only level {applicant.level}: install the one that the members have"
)
_NOT_AT_ADDRESS = (
    "{name} is a member already, and may be merely restarting. This machine does not answer at "
    "that member's address, {probe.member.url}: {probe.failure} If this is an additional machine, "
    "give it its own NODE_ID and address. If {name} is permanently lost, run on a member: "
    "manage.py raftctl replace {name}"
)

RULES = (
    Rule(
        "release_too_old",
        lambda case: not is_supported(case.applicant.release),
        Outcome.REJECT,
        "{case.release_error}",
    ),
    # A first member that starts late is a member already, so it needs no log entry, and its vote
    # counts even before it has the data. One of these five rules always applies to it.
    Rule(
        "first_member_uses_log",
        lambda case: (
            case.cluster.is_first_member
            and (
                case.applicant.is_rejoining
                or (case.cluster.has_same_nodes and not case.cluster.snapshot_index)
            )
        ),
        Outcome.USE_LOG,
        "this machine is one of the first members, which get the log from the leader",
    ),
    Rule(
        "first_member_level_too_low",
        lambda case: case.cluster.is_first_member and case.applicant.level < case.cluster.level,
        Outcome.REJECT,
        _LEVEL_TOO_LOW,
    ),
    Rule(
        "first_member_has_other_nodes",
        lambda case: (
            case.cluster.is_first_member and not case.cluster.has_same_nodes and case.probe is None
        ),
        Outcome.PROBE,
    ),
    Rule(
        "first_member_not_at_address",
        lambda case: case.cluster.is_first_member and case.has_failed_probe,
        Outcome.REJECT,
        _NOT_AT_ADDRESS,
    ),
    Rule(
        "first_member_uses_snapshot",
        lambda case: case.cluster.is_first_member,
        Outcome.USE_SNAPSHOT,
    ),
    # The cluster must be able to add members.
    Rule(
        "no_cluster",
        lambda case: not case.cluster.has_formed,
        Outcome.REJECT,
        "there is no cluster yet: start its first nodes without --join",
    ),
    Rule(
        "split_brain",
        lambda case: bool(case.cluster.split_brain),
        Outcome.REJECT,
        "{cluster.split_brain}",
    ),
    Rule(
        "cluster_level_too_low",
        lambda case: case.cluster.level < MEMBERS_FORMAT_VERSION,
        Outcome.REJECT,
        "the cluster uses format level {cluster.level}, but joining requires level "
        f"{MEMBERS_FORMAT_VERSION}. Install the newest release on every member, and let all of them run for "
        "a few seconds. If a member has lost its DATA_DIR, the level cannot be raised: stop all "
        "raftnodes, and run on one machine: manage.py raftctl recover",
    ),
    Rule(
        "level_too_low",
        lambda case: case.applicant.level < case.cluster.level,
        Outcome.REJECT,
        _LEVEL_TOO_LOW,
    ),
    # A new machine trusts the addresses in the table of members, which may now be another site's.
    Rule(
        "outdated_addresses",
        lambda case: case.cluster.has_outdated_addresses,
        Outcome.REJECT,
        "the cluster has moved, and has not recorded its new addresses yet",
    ),
    # An incarnation that was removed, or that has forgotten its votes, must never return.
    Rule(
        "incarnation_removed",
        lambda case: case.applicant.member_id in case.cluster.removed_ids,
        Outcome.REJECT,
        "this machine was removed from the cluster as {name}. Move its DATA_DIR away, so that it "
        "can join as a new machine",
    ),
    Rule(
        "voter_without_log",
        lambda case: case.applicant.member_id in case.cluster.voter_ids,
        Outcome.REJECT,
        "{name} is a voting member, but has lost its log and the record of its votes. Move its "
        "DATA_DIR and database file away, so that it can join as a new machine",
    ),
    # A running member is never replaced, even if an operator has announced a replacement.
    Rule(
        "former_incarnation_live",
        lambda case: case.is_namesake_live and case.applicant.is_rejoining,
        Outcome.REJECT,
        "the former incarnation of {name} was active a moment ago, and this machine will be "
        "admitted once that incarnation is silent",
    ),
    Rule(
        "namesake_live",
        lambda case: case.is_namesake_live,
        Outcome.REJECT,
        "{name} is a member already and answers at {cluster.namesake.url}: give this machine its "
        "own NODE_ID, or stop that member if this machine is meant to replace it",
    ),
    # A member that has lost its log may replace only itself. An outdated table cannot show that.
    Rule(
        "rejoin_not_caught_up",
        lambda case: case.applicant.is_rejoining and not case.cluster.has_caught_up,
        Outcome.REJECT,
        "it has not heard from a leader since it started",
    ),
    Rule(
        "rejoin_no_longer_member",
        lambda case: case.applicant.is_rejoining and not case.is_still_a_member,
        Outcome.REJECT,
        "{name} was removed, or another machine has taken its place. " + JOIN_AGAIN,
    ),
    # An outdated table of members might not have the name, or might have a former address.
    Rule(
        "unannounced_without_leader",
        lambda case: (
            case.is_unannounced and not (case.cluster.has_caught_up and case.cluster.has_leader)
        ),
        Outcome.REJECT,
        "it has no leader",
    ),
    Rule(
        "self_join_after_removal",
        lambda case: (
            case.is_unannounced and case.applicant.is_self_joining and case.was_name_removed
        ),
        Outcome.REJECT,
        "{name} was removed from the cluster, so it does not join automatically. Start it with "
        "--join, or run on a member: manage.py raftctl add {name} {applicant.url}",
    ),
    # The name belongs to a silent member. Unless the applicant is expected, the address decides.
    Rule(
        "name_in_use",
        lambda case: case.is_name_in_use and not case.cluster.is_expected and case.probe is None,
        Outcome.PROBE,
    ),
    Rule(
        "namesake_changed",
        lambda case: case.probe is not None and case.probe.member != case.cluster.namesake,
        Outcome.REJECT,
        "the member {name} changed while the request was being checked",
    ),
    Rule(
        "rejoin_by_clone",
        lambda case: case.has_failed_probe and case.applicant.is_rejoining,
        Outcome.REJECT,
        "this machine is a copy of {name}, which runs at {probe.member.url}. " + CLONE_ADVICE,
    ),
    Rule(
        "not_at_address",
        lambda case: case.has_failed_probe,
        Outcome.REJECT,
        _NOT_AT_ADDRESS,
    ),
    Rule("admitted", lambda case: True, Outcome.ADMIT),
)


def decide(case: Case) -> Decision:
    """Return the decision of the first rule that applies."""
    rule = next(rule for rule in RULES if rule.applies(case))
    message = rule.message.format(
        case=case,
        name=case.applicant.name,
        applicant=case.applicant,
        cluster=case.cluster,
        probe=case.probe,
    )
    return Decision(rule.name, rule.outcome, message)


def role_for(applicant: Applicant, namesake: MemberRow | None) -> MemberRole:
    """Return the role with which an admitted machine is entered in the table of members.

    A rejoining machine keeps its role, and the replacement of an observer is an observer.
    `UNCHANGED` makes a new member a voter, and keeps the role of a machine that asks a second time.
    """
    if namesake is not None and (applicant.is_rejoining or namesake.role is MemberRole.OBSERVER):
        return namesake.role
    if applicant.wants_to_observe:
        return MemberRole.OBSERVER
    return MemberRole.UNCHANGED
