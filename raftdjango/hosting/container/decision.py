"""Decide whether a container serves, waits or restores. This module does no I/O.

A site that has lost its volumes looks exactly like a preview environment that has inherited
production's variables. A running site therefore refreshes a marker in the archive, whose name
contains the site's domain (see `formats/archive/markers.py`). An empty cluster takes over another
cluster's archive only if the domain is its own, it has watched the marker without ever seeing it
change, and the platform does not call it a preview. In any other case, the operator must say so. A
cluster that has run beside the site is no replacement for it, however long the site is silent
afterward.

The raftnode and the backups write nothing there until this machine has *claimed* the location. The
claim is a file on the volume. It holds only for one domain, because a staging site may start with a
copy of production's volume.

A volume that starts may be outdated in two ways. It is *superseded* if another cluster has taken
over the bucket, and *reverted* if the archive has later writes of its own cluster. Either way, the
site does not start until the operator has chosen its data. Only the bucket can tell, so a volume
that has been away for longer than the watch waits for the bucket's answer. It waits for a minute at
most, because a broken bucket must not keep a site down.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.formats.archive import markers
from raftdjango.node.problems import ProblemKind
from raftdjango.ops import site_locations
from raftdjango.ops.text.times import format_time
from raftdjango.utils.advice import CONTAINER

if TYPE_CHECKING:
    from raftdjango.formats.archive.missing_writes import Finding
    from raftdjango.ops.site_locations import Occupant

WAIT_S = 60.0
"""How long a volume that may be outdated waits for the bucket."""
PREVIOUS_DOMAIN_VARIABLE = "RAFTDJANGO_PREVIOUS_DOMAIN"
RECLAIM_VARIABLE = "RAFTDJANGO_RECLAIM"
OWN_LOCATION_ADVICE = (
    "If this is another site, set RAFTDJANGO_BACKUPS to a location of its own, or to 'none'."
)
CHECKING = "It is checking whether the bucket has newer data, which takes a minute at most."


@dataclass(frozen=True, kw_only=True)
class Bucket:
    """What the locations for the archive and the backups contain, from one cluster's viewpoint."""

    has_site: bool
    """Whether this machine had data at the time. Once that changes, the rest is outdated."""
    error: str = ""
    """Why there is no answer. The remaining fields then mean nothing."""
    is_own: bool = False
    owner: str = ""
    """The cluster that owns the archive, unless that is this cluster."""
    owner_domains: list[str] = field(default_factory=list)
    domain: str = ""
    """This site's domain."""
    previous_domain: str = ""
    """This cluster's other domain. Either the domain has changed, or the volume is a copy."""
    successor: str = ""
    """The cluster that has taken over the archive from this one."""
    shared_until_ms: int = 0
    """The time of the last write that the successor has too."""
    occupants: list[Occupant] = field(default_factory=list)
    fingerprint: str = ""
    """Changes whenever another cluster refreshes its marker."""
    was_alive: bool = False
    """Whether this volume has ever seen the owner's fingerprint change, while it had no data."""
    is_silent: bool = False
    """Whether the fingerprint has stayed the same for the whole watch."""
    has_restore_failed: bool = False

    @property
    def is_free(self) -> bool:
        return not (self.owner_domains or self.occupants or self.is_own)

    @property
    def has_own_domain(self) -> bool:
        """Whether the archive's owner was serving this site's domain."""
        return self.owner_domains == [self.domain]

    @property
    def rival(self) -> str:
        """The cluster whose data competes with this cluster's for the same site."""
        return self.successor or (self.owner if self.has_own_domain and not self.is_own else "")

    @property
    def settings_with_data(self) -> set[str]:
        return {occupant["setting"] for occupant in self.occupants if occupant["has_data"]}

    @property
    def restore_command(self) -> str:
        options = [] if self.has_own_domain else ["--same-site"]
        if "ARCHIVE" in self.settings_with_data:
            return CONTAINER.command("restore", "latest", *options)
        return CONTAINER.command("restore", "--run", "latest", *options)

    def describe_other_site(self) -> str:
        text = site_locations.describe(self.occupants)
        if self.owner_domains and not self.has_own_domain:
            domains = ", ".join(self.owner_domains)
            text += f" The archive belongs to the site {domains}, and this site is {self.domain}."
        return text.strip()


@dataclass(frozen=True, kw_only=True)
class Facts:
    # The volume
    has_site: bool
    is_claimed: bool = False
    is_superseded: bool = False
    shared_until_ms: int = 0
    is_confirmed: bool = False
    """Whether, at any time since the start, the volume was known to be current."""
    missing_writes: list[Finding] = field(default_factory=list)
    """The archived writes that the volume is missing, and has not yet served without.

    The findings of the main database come first.
    """

    # The bucket
    bucket: Bucket | None = None
    """None until the keeper has looked. It does not look while the volume has a claim."""
    waited_s: float = 0.0

    # The peers and this container
    has_serving_peer: bool = False
    is_serving: bool = False
    misfit: str = ""
    """Why the code does not fit the data, if that has been checked."""

    # The environment
    preview: str = ""
    """Why this container is taken for a preview."""
    is_preview_of_volume: bool = False
    """Whether this is a preview whose volume comes from another environment."""
    reclaim: str = ""
    """The cluster from which the operator wants this site to take over the bucket."""


class Action(Enum):
    NONE = auto()
    CLAIM = auto()
    RESTORE = auto()
    YIELD = auto()
    """Record on the volume that it has been superseded."""


@dataclass(frozen=True, kw_only=True)
class Decision:
    action: Action = Action.NONE
    """What the keeper must do."""
    may_serve: bool = False
    reason: str = ""
    """Why the container serves no visitors, and what the operator can do."""
    kind: ProblemKind = ProblemKind.WAITING_CONTAINER
    """The problem that stands for `reason`, which determines when an email is sent."""
    awaits_operator: bool = False
    """Whether the site itself is down, and not running on another volume as far as is known."""
    is_misfit: bool = False
    unclaimed: str = ""
    """Why a site that may serve is not being archived."""
    is_unconfirmed: bool = False
    """Whether the site may serve only because the bucket has not answered in time."""


def decide(facts: Facts) -> Decision:
    bucket = None if facts.is_claimed else facts.bucket
    action = _choose_action(facts, bucket) if bucket and not bucket.error else Action.NONE
    decision = _find_obstacle(facts, bucket, action) or Decision(
        may_serve=True,
        unclaimed=_explain_unclaimed(facts, bucket) if bucket and action is Action.NONE else "",
        is_unconfirmed=not facts.is_confirmed and facts.waited_s >= WAIT_S,
    )
    return replace(decision, action=action)


def _choose_action(facts: Facts, bucket: Bucket) -> Action:
    if facts.is_preview_of_volume:
        return Action.NONE
    if bucket.is_free:
        return Action.CLAIM
    if facts.has_site:
        return _choose_for_site(facts, bucket)
    return _choose_for_empty_cluster(facts, bucket)


def _choose_for_site(facts: Facts, bucket: Bucket) -> Action:
    # Silence proves nothing to a cluster with data, because the archive may have the better data.
    if bucket.is_own or (bucket.rival and facts.reclaim == bucket.rival):
        return Action.CLAIM
    return Action.YIELD if bucket.successor and not facts.is_superseded else Action.NONE


def _choose_for_empty_cluster(facts: Facts, bucket: Bucket) -> Action:
    if bucket.settings_with_data:
        is_due = bucket.is_silent and _restores_itself(facts, bucket)
        return Action.RESTORE if is_due else Action.NONE
    is_abandoned = bucket.has_own_domain and bucket.is_silent
    may_take = is_abandoned and not (facts.preview and bucket.owner)
    return Action.CLAIM if bucket.is_own or may_take else Action.NONE


def _restores_itself(facts: Facts, bucket: Bucket) -> bool:
    # A daily backup may be a day old, so only the operator can choose it.
    is_replacement = bucket.has_own_domain and not bucket.was_alive and not facts.preview
    return is_replacement and "ARCHIVE" in bucket.settings_with_data


def _find_obstacle(facts: Facts, bucket: Bucket | None, action: Action) -> Decision | None:
    """Return the first reason why the container must not serve."""
    # complexity: 14, because these are the rows of one table, in order.
    if not facts.has_site and not facts.is_claimed:
        return (
            _explain_empty(facts, bucket) if bucket and action is not Action.CLAIM else Decision()
        )
    if facts.is_superseded or action is Action.YIELD:
        return Decision() if action is Action.CLAIM else _explain_superseded(facts, bucket)
    # A site that is running keeps running, and a node that returns to it is a part of it.
    if not facts.is_serving and not facts.has_serving_peer:
        # This comes first, so that the advice on missing writes covers every database.
        if not facts.is_confirmed and facts.waited_s < WAIT_S:
            return Decision(reason=CHECKING, kind=ProblemKind.STARTING_CONTAINER)
        if facts.missing_writes:
            return _explain_reverted(facts.missing_writes)
    return Decision(reason=facts.misfit, is_misfit=True) if facts.misfit else None


# -- The explanations ------------------------------------------------------------------------------


def _explain_empty(facts: Facts, bucket: Bucket) -> Decision:
    if bucket.error:
        return Decision(reason=bucket.error)
    if bucket.has_own_domain and not bucket.owner and not bucket.occupants:
        return Decision()  # Another node of this cluster is claiming the bucket.
    sentences = ["This cluster has no data.", bucket.describe_other_site(), facts.preview]
    kind = ProblemKind.WAITING_CONTAINER
    if bucket.was_alive:
        sentences.append(
            "That site has been running since this container first started, so its data will not "
            "be restored automatically."
        )
    elif bucket.has_restore_failed:
        sentences.append(
            "The automatic restore has failed with the error in the container's log, and will be "
            "repeated."
        )
    elif _restores_itself(facts, bucket):
        sentences.append(
            "Its data will be restored automatically if that site shows no sign of life for "
            f"{markers.WATCH_S / 60:g} minutes."
        )
        kind = ProblemKind.STARTING_CONTAINER
    sentences.append(
        "If this is the same site and its volumes are lost, restore it now by running this command "
        f"in the container: {bucket.restore_command}\n{OWN_LOCATION_ADVICE}"
    )
    reason = " ".join(filter(None, sentences))
    return Decision(reason=reason, kind=kind, awaits_operator=bucket.is_silent)


def _explain_superseded(facts: Facts, bucket: Bucket | None) -> Decision:
    text = (
        "Another cluster has taken over this site's archive, probably by restoring the site while "
        "this volume was unavailable. The data on this volume may therefore be outdated."
    )
    if shared_until_ms := facts.shared_until_ms or (bucket and bucket.shared_until_ms):
        text += f" The two have the same writes only up to {format_time(shared_until_ms)}."
    if bucket and bucket.successor:
        text += (
            " If the other cluster is the real site, stop this container, but keep its volume, "
            "which may have the only copy of later writes. To continue with this volume's data "
            "instead, stop the other cluster's containers, and start this one with this variable: "
            f"{RECLAIM_VARIABLE}={bucket.successor}"
        )
    elif bucket:
        text += f" {_explain_unclaimed(facts, bucket)}"
    return Decision(reason=text, kind=ProblemKind.OUTDATED_VOLUME)


def _explain_reverted(findings: list[Finding]) -> Decision:
    # One timeline selects the data of all databases, and the main database's does so most reliably.
    of_first_database = [item for item in findings if item.missing_from == findings[0].missing_from]
    source = max(of_first_database, key=lambda item: item.latest_ms).timeline
    descriptions = " ".join(finding.describe() for finding in findings)
    timelines = ",".join(finding.timeline for finding in findings)
    dismiss = CONTAINER.instruction("restore", "--dismiss", timelines)
    restore = CONTAINER.command("restore", "latest", "--timeline", source)
    text = (
        f"{descriptions} This volume is probably an older copy. If the current volume still "
        "exists, use that instead. To serve without those writes, "
        f"{dismiss}. To get them back in all databases, run this command in the container: "
        f"{restore}"
    )
    return Decision(reason=text, kind=ProblemKind.OUTDATED_VOLUME, awaits_operator=True)


def _explain_unclaimed(facts: Facts, bucket: Bucket) -> str:
    if bucket.error:
        return bucket.error
    sentences = [
        "Nothing is being archived or backed up, because the locations for that may belong to "
        "another site.",
        bucket.describe_other_site(),
        facts.preview,
        OWN_LOCATION_ADVICE,
    ]
    if bucket.previous_domain:
        sentences.append(
            "If only the domain has changed, start the container with this variable: "
            f"{PREVIOUS_DOMAIN_VARIABLE}={bucket.previous_domain}"
        )
    elif bucket.rival and not facts.is_preview_of_volume:
        sentences.append(
            "If the site has lost its volumes and then started empty by mistake, run this command "
            f"in the container: {bucket.restore_command}\nTo keep this volume's data instead, "
            f"start the container with this variable: {RECLAIM_VARIABLE}={bucket.rival}"
        )
    return " ".join(filter(None, sentences))
