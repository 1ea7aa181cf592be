"""Decides whether a machine is admitted to a cluster.

Any member may handle a join request. It calls `decide`, which returns the outcome of the first
matching rule in `RULES`. This module performs no I/O: `join_requests.py` collects the inputs and
carries out the decision. A rejected machine keeps retrying, so a rejection lasts only as long as
its rule matches.

No invitation is needed. A machine that has the secret and an unused name is admitted. Taking over
an existing member's name is harder, because an unresponsive member may just be restarting. The
member must be unresponsive, and the machine must also respond at the member's address, present the
member's incarnation (the random id of its data directory), or have been announced with
`raftctl add` or `raftctl replace`. The exception is an initial member that has never run: any
machine with the cluster's `NODES` setting may take its name.

The following checks outside `RULES` can also reject a machine. Paths are relative to
`raftdjango/node/`.

On the joining machine, before the request is sent:

* The raftnode refuses to start if its files belong to another node or cluster, or if it has a
  non-empty database but a new `DATA_DIR` (`startup_checks.py`, `../data_dir/identity.py`).
* The raftnode refuses to start on a cloned disk. A clone is detected if the original is still
  running, or if the clone has new addresses for all members while a member still responds at its
  old address. The result is stored, so it still applies after the original has stopped
  (`guards/cloned_disks.py`).
* A member that runs an unsupported release is rejected before it can act (`link/signing.py`).

On the member, before `decide` is called:

* The request must be signed with the cluster's `SECRET` or a fallback secret (`link/signing.py`).

After `decide` has admitted a machine:

* If the membership change cannot be committed, the request fails and the machine retries
  (`members/join_requests.py`).
* A member that has lost its log cannot rejoin a different cluster (`members/fetching.py`).

Whenever two nodes exchange Raft messages (including nodes that never send a join request, such as
initial members and members that restart):

* `Roster.admit` (`link/roster.py`) rejects a peer that belongs to another cluster, is not in the
  members table, or has a member's name but a different incarnation. Unless both nodes have the
  cluster id, it also rejects a peer whose `NODES` setting differs from the setting that forms the
  cluster. If the rejected machine has no data, it then sends a join request, and `RULES` apply.
* A peer whose release is older than `OLDEST_SUPPORTED` is rejected (`link/signing.py`).
* A clone is rejected by every node that is connected to the original (`Transport.admit_stream`).
* Two clusters are never merged. One of them goes out of service (`guards/split_brain.py`).
* Members that have committed conflicting entries ignore each other (`guards/lost_writes.py`).

Replicas are not members and never send a join request. They need only the secret and a supported
release.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.formats.entries import MEMBERS_FORMAT_VERSION, MemberRole, member_id, member_name
from raftdjango.node.link.roster import rejoin_advice
from raftdjango.node.problems import CLONE_ADVICE
from raftdjango.utils.advice import ANOTHER, command, instruction

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.system_tables.members import MemberRow


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """A machine that is requesting to join, as described by its request."""

    name: str
    incarnation: bytes
    url: str
    format_version: int
    """The highest format version that the machine supports."""
    wants_to_observe: bool
    """Whether the machine wants to join as an observer, which does not vote."""
    is_self_joining: bool
    """Whether the machine has no data and was started without `--join`."""
    former_incarnation: bytes
    """The incarnation that the machine had before it lost its log, or b"" for a new machine."""

    @property
    def member_id(self) -> str:
        """The id that the machine will have in the Raft membership."""
        return member_id(self.name, self.incarnation)

    @property
    def is_rejoining(self) -> bool:
        """Whether the machine is a member that has lost its log."""
        return bool(self.former_incarnation)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The responding member's view of the cluster and of the joining machine's membership."""

    has_formed: bool
    format_version: int
    has_leader: bool
    has_caught_up: bool
    """Whether this member has caught up with a leader since it started."""
    split_brain: str
    """The problem detail if this cluster has yielded to another cluster or is still checking
    whether another cluster exists. Otherwise, an empty string."""
    has_outdated_addresses: bool
    """Whether the members table still contains addresses from before the cluster was moved."""
    voter_ids: frozenset[str]
    removed_ids: frozenset[str]
    live_ids: frozenset[str]
    """The ids of the leader, this member, and all members that recently contacted the leader."""
    existing_member: MemberRow | None
    """The existing member with the same name as the joining machine, if any."""
    is_expected: bool
    """Whether an operator has announced the joining machine, or it has already been admitted."""
    is_initial_member: bool
    """Whether the joining machine is an initial member. An initial member was listed in `NODES`
    when the cluster formed, and has no other incarnation recorded under its name.
    """
    has_same_nodes: bool
    """Whether the joining machine's `NODES` setting matches the cluster's setting."""
    snapshot_index: int
    """The minimum snapshot index that lets an initial member catch up from the leader's log.

    The value is 0 if the leader still has all the entries that the member needs.
    """


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of probing the address of the member with the same name as the joining machine.

    If the joining machine has lost its log, the probe fails when another process responds as that
    member, because the joining machine must then be a clone. In all other cases, the probe succeeds
    only if the joining machine itself responds at that address.
    """

    member: MemberRow
    failure: str | None
    """The reason why the probe failed, or None if it succeeded."""


@dataclass(frozen=True, slots=True)
class AdmissionCase:
    """All the inputs needed to decide on a join request."""

    applicant: Applicant
    cluster: ClusterView
    probe: Probe | None = None
    """The result of the probe, or None if no rule has requested a probe yet."""

    @property
    def has_failed_probe(self) -> bool:
        """Whether the existing member's address was probed and the probe failed."""
        return self.probe is not None and self.probe.failure is not None

    @property
    def is_name_in_use(self) -> bool:
        """Whether the requested name belongs to a member that is not being removed."""
        existing_member = self.cluster.existing_member
        return existing_member is not None and existing_member.role is not MemberRole.LEAVING

    @property
    def was_name_removed(self) -> bool:
        """Whether the last member with the requested name has been or is being removed."""
        if self.cluster.existing_member is not None:
            return self.cluster.existing_member.role is MemberRole.LEAVING
        return self.applicant.name in map(member_name, self.cluster.removed_ids)

    @property
    def is_existing_member_live(self) -> bool:
        """Whether another machine is running as a member under the requested name."""
        existing_member = self.cluster.existing_member
        if existing_member is None or existing_member.node_id == self.applicant.member_id:
            return False
        return existing_member.node_id in self.cluster.live_ids

    @property
    def is_still_a_member(self) -> bool:
        """Whether the rejoining machine is still a member under its former or new incarnation."""
        existing_member = self.cluster.existing_member
        if existing_member is None or existing_member.role is MemberRole.LEAVING:
            return False
        if existing_member.node_id == self.applicant.member_id:
            return True
        return existing_member.incarnation in {b"", self.applicant.former_incarnation}

    @property
    def is_unannounced(self) -> bool:
        """Whether the joining machine is unexpected and is not rejoining after losing its log."""
        return not self.cluster.is_expected and not self.applicant.is_rejoining


class AdmissionOutcome(Enum):
    """The action that a member takes in response to a join request."""

    REJECT = auto()
    PROBE = auto()
    """Probe the existing member's address, and then evaluate the rules again with the result."""
    USE_LOG = auto()
    """The joining machine is already a member and will receive the log from the leader."""
    USE_SNAPSHOT = auto()
    """The joining machine is already a member but must download a snapshot."""
    ADMIT = auto()
    """Add the joining machine to the members table, replacing any member with the same name."""


@dataclass(frozen=True, slots=True)
class Rule:
    """An admission rule: a condition and the outcome if the condition is met."""

    name: str
    applies: Callable[[AdmissionCase], bool]
    outcome: AdmissionOutcome
    message: str = ""
    """A format string for the message that appears in the joining machine's log and status."""
    advise: Callable[[Applicant], str] | None = None
    """Returns the sentence that follows the message, if that sentence recommends a command."""


@dataclass(frozen=True, slots=True)
class AdmissionDecision:
    """The outcome of a join request, with the name of the rule that matched."""

    rule: str
    outcome: AdmissionOutcome
    message: str


_UNSUPPORTED_FORMAT_VERSION = (
    "The cluster uses format version {cluster.format_version}, but this machine's release of "
    "raftdjango supports only versions up to {applicant.format_version}. Install the same release "
    "as on the other members."
)
_NOT_AT_ADDRESS = (
    "Node {name} is already a member and may just be restarting. This machine could not be "
    "reached at that member's address, {probe.member.url}. {probe.failure} If this is an "
    "additional machine, assign it a unique NODE_ID and address."
)


def _advise_replacing(applicant: Applicant) -> str:
    replace = instruction("replace", applicant.name, node=ANOTHER)
    return f"If {applicant.name} is permanently lost, {replace}."


def _advise_setting_aside(applicant: Applicant) -> str:
    set_aside = instruction("set-aside", "--all", node=applicant.name)
    return f"To let the machine join as a new member, {set_aside}."


def _advise_adding(applicant: Applicant) -> str:
    return f"To let it join, {instruction('add', applicant.name, applicant.url, node=ANOTHER)}."


RULES = (
    # An initial member that starts late is already a member. It needs no membership change, and its
    # vote counts even before it has the data. One of the next five rules always applies.
    Rule(
        "first_member_uses_log",
        lambda case: (
            case.cluster.is_initial_member
            and (
                case.applicant.is_rejoining
                or (case.cluster.has_same_nodes and not case.cluster.snapshot_index)
            )
        ),
        AdmissionOutcome.USE_LOG,
        "This machine is one of the initial members and will receive the log from the leader.",
    ),
    Rule(
        "first_member_format_version_too_low",
        lambda case: (
            case.cluster.is_initial_member
            and case.applicant.format_version < case.cluster.format_version
        ),
        AdmissionOutcome.REJECT,
        _UNSUPPORTED_FORMAT_VERSION,
    ),
    Rule(
        "first_member_has_other_nodes",
        lambda case: (
            case.cluster.is_initial_member
            and not case.cluster.has_same_nodes
            and case.probe is None
        ),
        AdmissionOutcome.PROBE,
    ),
    Rule(
        "first_member_not_at_address",
        lambda case: case.cluster.is_initial_member and case.has_failed_probe,
        AdmissionOutcome.REJECT,
        _NOT_AT_ADDRESS,
        _advise_replacing,
    ),
    Rule(
        "first_member_uses_snapshot",
        lambda case: case.cluster.is_initial_member,
        AdmissionOutcome.USE_SNAPSHOT,
    ),
    # The following rules check that the cluster is able to add the machine.
    Rule(
        "no_cluster",
        lambda case: not case.cluster.has_formed,
        AdmissionOutcome.REJECT,
        "That node does not belong to a cluster yet.",
    ),
    Rule(
        "split_brain",
        lambda case: bool(case.cluster.split_brain),
        AdmissionOutcome.REJECT,
        "{cluster.split_brain}",
    ),
    Rule(
        "cluster_format_version_too_low",
        lambda case: case.cluster.format_version < MEMBERS_FORMAT_VERSION,
        AdmissionOutcome.REJECT,
        "The cluster uses format version {cluster.format_version}, but joining requires version "
        f"{MEMBERS_FORMAT_VERSION}. Install the latest release on every member and keep all "
        "members running for a few seconds. If a member has lost its DATA_DIR, the format version "
        "cannot be raised. In that case, stop all raftnodes and run "
        f"'{command('recover', node='NODE')}' for one machine.",
    ),
    Rule(
        "format_version_too_low",
        lambda case: case.applicant.format_version < case.cluster.format_version,
        AdmissionOutcome.REJECT,
        _UNSUPPORTED_FORMAT_VERSION,
    ),
    # A new machine trusts the addresses in the members table, but after a move the old addresses
    # may belong to another site.
    Rule(
        "outdated_addresses",
        lambda case: case.cluster.has_outdated_addresses,
        AdmissionOutcome.REJECT,
        "The members' addresses have changed, and the cluster has not recorded the new addresses "
        "yet.",
    ),
    # An incarnation that was removed or has lost the record of its votes must never rejoin.
    Rule(
        "incarnation_removed",
        lambda case: case.applicant.member_id in case.cluster.removed_ids,
        AdmissionOutcome.REJECT,
        "This machine ({name}) was removed from the cluster.",
        _advise_setting_aside,
    ),
    Rule(
        "voter_without_log",
        lambda case: case.applicant.member_id in case.cluster.voter_ids,
        AdmissionOutcome.REJECT,
        "Node {name} is a voting member but has lost its log and the record of its votes.",
        _advise_setting_aside,
    ),
    # A running member is never replaced, even if an operator has announced a replacement.
    Rule(
        "former_incarnation_live",
        lambda case: case.is_existing_member_live and case.applicant.is_rejoining,
        AdmissionOutcome.REJECT,
        "The previous incarnation of {name} was active very recently. This machine will be "
        "admitted once that incarnation has stopped responding.",
    ),
    Rule(
        "namesake_live",
        lambda case: case.is_existing_member_live,
        AdmissionOutcome.REJECT,
        "Node {name} is already a member and is running at {cluster.existing_member.url}. "
        "Give this machine its own NODE_ID, or stop that member if this machine is meant to "
        "replace it.",
    ),
    # A member that has lost its log may replace only its own former incarnation. Verifying this
    # requires an up-to-date members table.
    Rule(
        "rejoin_not_caught_up",
        lambda case: case.applicant.is_rejoining and not case.cluster.has_caught_up,
        AdmissionOutcome.REJECT,
        "The member that received the join request has not caught up with a leader since startup.",
    ),
    Rule(
        "rejoin_no_longer_member",
        lambda case: case.applicant.is_rejoining and not case.is_still_a_member,
        AdmissionOutcome.REJECT,
        "Node {name} was removed from the cluster or replaced by another machine.",
        lambda applicant: rejoin_advice(applicant.name),
    ),
    # An outdated members table could omit the member or list the member's old address.
    Rule(
        "unannounced_without_leader",
        lambda case: (
            case.is_unannounced and not (case.cluster.has_caught_up and case.cluster.has_leader)
        ),
        AdmissionOutcome.REJECT,
        "The member that received the join request has no leader or has not caught up with the "
        "leader yet.",
    ),
    Rule(
        "self_join_after_removal",
        lambda case: (
            case.is_unannounced and case.applicant.is_self_joining and case.was_name_removed
        ),
        AdmissionOutcome.REJECT,
        "Node {name} was removed from the cluster, so it cannot join automatically.",
        _advise_adding,
    ),
    # If the name belongs to an unresponsive member and the machine is not expected, probe the
    # member's address to find out which machine is running there.
    Rule(
        "name_in_use",
        lambda case: case.is_name_in_use and not case.cluster.is_expected and case.probe is None,
        AdmissionOutcome.PROBE,
    ),
    Rule(
        "namesake_changed",
        lambda case: case.probe is not None and case.probe.member != case.cluster.existing_member,
        AdmissionOutcome.REJECT,
        "The membership of {name} changed while the join request was being checked.",
    ),
    Rule(
        "rejoin_by_clone",
        lambda case: case.has_failed_probe and case.applicant.is_rejoining,
        AdmissionOutcome.REJECT,
        "This machine is a clone of {name}, which is running at {probe.member.url}. "
        + CLONE_ADVICE,
    ),
    Rule(
        "not_at_address",
        lambda case: case.has_failed_probe,
        AdmissionOutcome.REJECT,
        _NOT_AT_ADDRESS,
        _advise_replacing,
    ),
    Rule("admitted", lambda case: True, AdmissionOutcome.ADMIT),
)


def decide(case: AdmissionCase) -> AdmissionDecision:
    """Return the decision of the first matching rule."""
    rule = next(rule for rule in RULES if rule.applies(case))
    message = rule.message.format(
        case=case,
        name=case.applicant.name,
        applicant=case.applicant,
        cluster=case.cluster,
        probe=case.probe,
    )
    if rule.advise:
        message += f" {rule.advise(case.applicant)}"
    return AdmissionDecision(rule.name, rule.outcome, message)


def role_for(applicant: Applicant, existing_member: MemberRow | None) -> MemberRole:
    """Return the role to record in the members table for an admitted machine.

    A rejoining machine keeps its role, and a machine that replaces an observer becomes an observer.
    `UNCHANGED` makes a new member a voter, but preserves the role if the request is a retry.
    """
    if existing_member is not None and (
        applicant.is_rejoining or existing_member.role is MemberRole.OBSERVER
    ):
        return existing_member.role
    if applicant.wants_to_observe:
        return MemberRole.OBSERVER
    return MemberRole.UNCHANGED
