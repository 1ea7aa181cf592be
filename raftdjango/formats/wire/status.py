"""The structure of a raftnode's status, as printed by `raftctl status --json`.

A value that is not known is reported as None rather than estimated. Replicas, and members whose
database is closed, omit the keys for which they have no information.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, NotRequired, TypedDict

if TYPE_CHECKING:
    from collections.abc import Sequence


class MemberState(StrEnum):
    """The state of a member.

    A member reports its own state, except for `DOWN` and `UNKNOWN`, which the other members infer
    when it stops responding.
    """

    UP = "up"
    BEHIND = "behind"
    NOT_READY = "not-ready"
    DIFFERS = "differs"
    DOWN = "down"
    UNKNOWN = "unknown"


class Health(StrEnum):
    """The health of the cluster. The values are ordered from best to worst."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    READ_ONLY = "read-only"
    """Raftnodes respond, but can neither commit a write nor prove that a read is current."""
    DOWN = "down"


def health_label(state: str) -> str:
    """Return the word with which a summary begins. Scripts rely on the values of `Health`."""
    return "Unavailable" if state == Health.READ_ONLY else state.capitalize()


class MemberProblem(TypedDict):
    """A `Problem` (see node/problems/record.py) as it appears in a member's status."""

    code: str
    """The lowercase name of the problem's `Kind`."""
    text: str
    next_step: str


class ClusterProblem(MemberProblem):
    """A `Problem` as it appears in the `health` section of the status."""

    member: str | None
    manual: str
    """The section of the manual that explains the problem."""


class CheckProblem(ClusterProblem):
    check: str
    """The name of the check that found the problem, a colon, and the check's target."""


class CheckRecord(TypedDict):
    """The results of one machine's alert service. See node/status/site_checks.py."""

    stale: bool
    problems: list[CheckProblem]


class HealthStatus(TypedDict):
    state: str
    survives: int
    summary: str
    problems: list[ClusterProblem]
    impact: NotRequired[str]
    """What the next failure would do. Present only if a degraded cluster accepts writes."""


class MemberStatus(TypedDict, total=False):
    """An item of the `members` list. `id` is the machine's name and `member` is its Raft id."""

    id: str
    member: str
    address: str
    role: str | None
    voter: bool | None
    wanted: str | None
    match_index: int | None
    lag: int | None
    last_contact_ms: int | None
    # The remaining keys are based on the member's own status reports.
    state: str
    reason: str
    reason_code: str
    problems: list[MemberProblem]
    since: int | None
    uptime_s: int | None
    versions: dict[str, str]
    database_bytes: int | None
    log_bytes: int | None
    free_bytes: int | None
    heard_ms: int | None
    round_trip_ms: float | None
    is_unreached: bool
    is_unresponsive: bool
    """Whether timed-out requests are the only reason why the member is considered down.

    In that case, the member may still be running.
    """


class LongEntryStatus(TypedDict):
    index: int
    seconds: int
    tables: list[str]


class StuckEntryStatus(TypedDict):
    index: int
    tables: list[str]
    error: str | None
    restarted: list[str]
    members: dict[str, str]


class ArchiveStatus(TypedDict):
    place: str
    timeline: str | None
    index: int | None
    writer: str | None
    lag_s: float
    deferred_entries: int
    """The number of heartbeat entries that are waiting."""
    scanned: bool
    """Whether the node has looked for another site's data."""
    oldest_time: float | None
    complete_since: float | None
    clock_ahead_s: int
    """How far this machine's clock is ahead of the clock used to timestamp archived entries."""
    error: str
    problem: str


class EventStatus(TypedDict):
    time: int
    node: str
    text: str


class RehearsalStatus(EventStatus):
    failed: bool


class AlertStatus(TypedDict):
    """The newest `alert` event in the audit trail. See ops/alerts/monitor.py."""

    time: float
    key: str


class TreeRow(TypedDict):
    """A node in the replica tree: either a replica or, at depth 0, a member that has replicas."""

    id: str
    address: str
    source: str | None
    depth: int
    lag: int
    problem: str
    replicas: int
    unlisted: int


class ReplicasStatus(TypedDict):
    count: int
    behind: int
    lag_max: int
    tree: list[TreeRow]


class ReplicaStatus(TypedDict):
    """The reporting replica's own position in the replica tree."""

    source: str | None
    source_address: str | None
    path: list[str]
    lag: int | None
    problem: str
    replicas: int
    last_failure: str


class LocksStatus(TypedDict):
    holder: str | None
    waiting: int
    held: int
    granted: int
    timed_out: int
    rows: int
    longest_s: float


class Histogram(TypedDict):
    bounds: Sequence[float]
    counts: list[int]
    sum: float


class CountsStatus(TypedDict):
    commit_s: Histogram
    lock_wait_s: Histogram
    events: dict[str, int]
    elections: int
    rejected_requests: int


class LoadStatus(TypedDict):
    """The writes of all machines during the last 30 seconds."""

    overloaded: bool
    rejected_requests: int
    lock_wait_s: float
    """The mean wait for the write lock."""
    lock_held_s: dict[str, float]
    """The total hold time of the callers that held the write lock the longest."""


class Status(TypedDict, total=False):
    """The status of one database on one node. Each component contributes a subset of the keys."""

    node: str
    group: str
    cluster_id: str | None
    role: str | None
    term: int | None
    leader: str | None
    level: int
    commit_index: int | None
    applied_index: int
    last_index: int | None
    # Readiness and problems of this node.
    health: HealthStatus
    ready: bool
    not_ready_reason: str
    may_serve_reads: bool
    being_added: bool
    read_only: bool
    has_serving_peer: bool
    """Whether another member's container is serving visitors."""
    disk_low: str
    damage: str
    differs: str
    suspect: bool
    other_cluster: str
    old_worker: str
    certificate_warning: str
    write_lock_holder: str | None
    long_entry: LongEntryStatus | None
    migrating_members: list[str]
    stuck_entry: StuckEntryStatus | None
    # Information about the other machines.
    members: list[MemberStatus]
    members_told_ms: int | None
    expected: dict[str, str]
    peer_faults: dict[str, str]
    unreached: list[str]
    other_history: list[str]
    replicas: ReplicasStatus
    replica: ReplicaStatus
    reported_by: str
    checks: dict[str, CheckRecord]
    # Size and state of the log.
    log_bytes: int
    log_disk_bytes: int
    log_first_index: int
    log_compacted: bool
    log_held_up_by: list[str]
    long_row_lock: str
    log_syncs: int
    # Past and ongoing maintenance operations.
    healed: str
    from_copy: bool
    copied_bytes: tuple[int, int] | None
    compared_index: int | None
    rejected_entries: list[int]
    last_backup: EventStatus | None
    last_alert: AlertStatus | None
    last_comparison: EventStatus | None
    last_rehearsal: RehearsalStatus | None
    archive: ArchiveStatus | None
    # Values that are exported as metrics.
    queues: dict[str, int]
    turns: LocksStatus
    counts: CountsStatus
    load: LoadStatus


def established_groups(groups: dict[str, Status]) -> dict[str, Status]:
    """Return the groups that determine the result of a health check.

    A database that is being added is ignored unless there are no other databases. The new database
    cannot become ready until the other machines have been restarted, but a rolling restart may wait
    for this check to pass before moving on to those machines.
    """
    established = {name: status for name, status in groups.items() if not status.get("being_added")}
    return established or groups


def unreported_row(state: MemberState) -> MemberStatus:
    """Return the default status fields for a member that has not sent a report."""
    return {
        "state": state.value,
        "reason": "",
        "reason_code": "",
        "problems": [],
        "versions": {},
        "is_unreached": False,
        "is_unresponsive": False,
        "since": None,
        "heard_ms": None,
        "round_trip_ms": None,
        "uptime_s": None,
        "database_bytes": None,
        "log_bytes": None,
        "free_bytes": None,
    }


def healthy_status(text: str, tolerated_failures: int = 0) -> HealthStatus:
    """Return the `health` of a cluster or replica that has no problems."""
    return {
        "state": Health.HEALTHY.value,
        "survives": tolerated_failures,
        "summary": f"Healthy: {text}",
        "problems": [],
    }
