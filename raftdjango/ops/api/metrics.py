"""Render the status of a node's groups in the Prometheus text format.

All metrics are derived from the status, except for the certificate and task queue metrics. If a
value is missing from the status, its sample is omitted.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from raftdjango.formats.wire.status import Health, MemberState
from raftdjango.node.problems import Problem
from raftdjango.node.status.site_checks import checked_machines, reported_problems

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from raftdjango.formats.wire.status import (
        CountsStatus,
        HealthStatus,
        Histogram,
        LoadStatus,
        MemberStatus,
        Status,
    )
    from raftdjango.ops.health.queues import Queue
    from raftdjango.ops.health.site_view import SiteView

T = TypeVar("T")
Sample = tuple[str, dict[str, str], float | None]
"""A tuple of the metric name's suffix, the labels and the value."""


class Metric(NamedTuple):
    """The definition of a Prometheus metric family."""

    name: str
    """The metric's name without the "raftdjango_" prefix."""
    read: Callable[[Status], Iterable[Sample]]
    help: str
    kind: str = "gauge"


class _Section(Generic[T]):
    """Creates the functions that read a metric's samples from one section of the status.

    If the section or a key in it is missing, the sample is omitted.
    """

    def __init__(self, find: Callable[[Status], Iterable[tuple[dict[str, str], T | None]]]) -> None:
        self._find = find

    def __call__(self, read: Callable[[T], float | None]) -> Callable[[Status], Iterable[Sample]]:
        """Return a reader for a metric that has a single value in this section."""
        return self.samples(lambda section: [("", {}, read(section))])

    def samples(
        self, read: Callable[[T], Iterable[Sample]]
    ) -> Callable[[Status], Iterable[Sample]]:
        """Return a reader for a metric that has multiple samples or its own labels."""

        def samples(status: Status) -> Iterator[Sample]:
            for section_labels, section in self._find(status):
                if section is not None:
                    with suppress(KeyError):
                        for suffix, labels, value in read(section):
                            yield suffix, section_labels | labels, value

        return samples


def _section(find: Callable[[Status], T | None]) -> _Section[T]:
    return _Section(lambda status: [({}, find(status))])


_node = _section(lambda status: status)
# Omit the health of a replica, because the alerting rules would mistake it for the health of the
# cluster.
_health = _section(lambda status: None if "replica" in status else status.get("health"))
_last_backup = _section(lambda status: status.get("last_backup"))
_last_comparison = _section(lambda status: status.get("last_comparison"))
_archive = _section(lambda status: status.get("archive"))
_replicas = _section(lambda status: status.get("replicas"))
_replica = _section(lambda status: status.get("replica"))
_counts = _section(lambda status: status.get("counts"))
_load = _section(lambda status: status.get("load"))
_locks = _section(lambda status: status.get("turns"))
_member = _Section(
    lambda status: [({"member": row["id"]}, row) for row in status.get("members", [])]
)


def _seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


def _state_samples(states: Iterable[str], current: str) -> list[Sample]:
    """Return a sample for each state, so that the set of series stays the same over time."""
    return [("", {"state": state}, state == current) for state in states]


def _problem_samples(health: HealthStatus) -> Iterator[Sample]:
    """Count the active problems by code and member. A member may report a code more than once."""
    problems = map(Problem.from_health_json, health["problems"])
    counts = Counter((problem.code, problem.severity, problem.machine) for problem in problems)
    for (code, severity, machine), count in counts.items():
        yield "", {"code": code, "severity": severity.name.lower(), "member": machine or ""}, count


def _samples_by_cause(counts: CountsStatus, prefix: str) -> list[Sample]:
    return [
        ("", {"cause": event.removeprefix(prefix)}, count)
        for event, count in counts["events"].items()
        if event.startswith(prefix)
    ]


def _holder_samples(load: LoadStatus) -> list[Sample]:
    return [("", {"caller": name}, seconds) for name, seconds in load["lock_held_s"].items()]


def _histogram_samples(histogram: Histogram) -> Iterator[Sample]:
    bounds = [*(str(float(bound)) for bound in histogram["bounds"]), "+Inf"]
    for bound, count in zip(bounds, accumulate(histogram["counts"]), strict=True):
        yield "_bucket", {"le": bound}, count
    yield "_sum", {}, histogram["sum"]
    yield "_count", {}, sum(histogram["counts"])


def _version_samples(member: MemberStatus) -> Iterator[Sample]:
    if versions := member["versions"]:
        names = "raftdjango", "Django", "Python", "SQLite"
        yield "", {name.lower(): versions.get(name, "") for name in names}, 1


def _replicas_by_member(status: Status) -> Iterator[Sample]:
    if replicas := status.get("replicas"):
        counts = {row["id"]: row["replicas"] for row in replicas["tree"] if not row["depth"]}
        for member in status["members"]:
            yield "", {"member": member["id"]}, counts.get(member["id"], 0)


def _replica_depth(status: Status) -> Iterator[Sample]:
    replica = status.get("replica")
    if replica and replica["source"]:
        yield "", {"node": status["node"], "source": replica["source"]}, len(replica["path"])


def _no_samples(status: Status) -> Iterable[Sample]:
    """Return no samples. This is the reader for metrics that do not come from one status."""
    return ()


METRICS = (
    # Metrics for the cluster as a whole.
    Metric(
        "health",
        _health.samples(lambda health: _state_samples(Health, health["state"])),
        "Health of the cluster: 1 for the current state, 0 for all other states.",
    ),
    Metric(
        "problems",
        _health.samples(_problem_samples),
        "Number of active problems by code, severity and member.",
    ),
    Metric(
        "tolerated_failures",
        _health(lambda health: health["survives"]),
        "Number of additional machines that the cluster can lose and still accept writes.",
    ),
    Metric(
        "last_backup_timestamp_seconds",
        _last_backup(lambda backup: backup["time"]),
        "Unix time of the most recent backup on any machine.",
    ),
    Metric(
        "last_comparison_timestamp_seconds",
        _last_comparison(lambda comparison: comparison["time"]),
        "Unix time of the most recent comparison of the members' databases.",
    ),
    Metric(
        "archive_lag_seconds",
        _archive(lambda archive: archive["lag_s"]),
        "Age of the oldest log entry that has not been archived yet.",
    ),
    Metric(
        "archive_oldest_timestamp_seconds",
        _archive(lambda archive: archive["oldest_time"]),
        "Unix time of the earliest restore point in the archive.",
    ),
    Metric(
        "archive_complete_since_timestamp_seconds",
        _archive(lambda archive: archive["complete_since"]),
        "Unix time since which the archive has had no gaps.",
    ),
    Metric(
        "elections_total",
        _counts(lambda counts: counts["elections"]),
        "Number of completed leader elections observed by this node.",
        kind="counter",
    ),
    Metric(
        "overloaded",
        _load(lambda load: load["overloaded"]),
        "1 if requests were rejected or writes waited long in the last 30 seconds.",
    ),
    Metric(
        "recent_lock_held_seconds",
        _load.samples(_holder_samples),
        "Time for which the busiest views and tasks held the write lock in the last 30 seconds.",
    ),
    # Metrics for each member.
    Metric(
        "member_state",
        _member.samples(lambda member: _state_samples(MemberState, member["state"])),
        "State of the member: 1 for the current state, 0 for all other states.",
    ),
    Metric("member_voter", _member(lambda member: member["voter"]), "1 if the member is a voter."),
    Metric(
        "member_info",
        _member.samples(_version_samples),
        "Software versions that the member is running.",
    ),
    Metric(
        "member_lag",
        _member(lambda member: member["lag"]),
        "Number of log entries that the member has not applied yet.",
    ),
    Metric(
        "member_match_index",
        _member(lambda member: member["match_index"]),
        "Highest log index replicated to the member, as reported by the leader.",
    ),
    Metric(
        "member_silence_seconds",
        _member(lambda member: _seconds(member["heard_ms"])),
        "Time since the last contact with the member.",
    ),
    Metric(
        "member_round_trip_seconds",
        _member(lambda member: _seconds(member["round_trip_ms"])),
        "Round-trip time from this node to the member, if the member is reachable.",
    ),
    Metric(
        "member_uptime_seconds",
        _member(lambda member: member["uptime_s"]),
        "Uptime of the member's raftnode, if the member is reachable.",
    ),
    Metric(
        "member_database_bytes",
        _member(lambda member: member["database_bytes"]),
        "Size of the member's database, including its write-ahead log.",
    ),
    Metric(
        "member_log_bytes",
        _member(lambda member: member["log_bytes"]),
        "Size of the member's Raft log.",
    ),
    Metric(
        "member_free_bytes",
        _member(lambda member: member["free_bytes"]),
        "Free space on the member's disk.",
    ),
    # Metrics that members report about replicas. There is no per-replica label, because a cluster
    # may have thousands of replicas.
    Metric(
        "replicas",
        _replicas(lambda replicas: replicas["count"]),
        "Number of replicas that follow the cluster.",
    ),
    Metric(
        "replicas_behind",
        _replicas(lambda replicas: replicas["behind"]),
        "Number of replicas that are not up to date.",
    ),
    Metric(
        "replicas_largest_lag",
        _replicas(lambda replicas: replicas["lag_max"]),
        "Number of log entries that the slowest replica has not applied yet.",
    ),
    Metric(
        "member_replicas",
        _replicas_by_member,
        "Number of replicas that follow the member, directly or through other replicas.",
    ),
    # Metrics that only replicas report.
    Metric(
        "replica_depth", _replica_depth, "Number of replication hops from a member to this replica."
    ),
    Metric(
        "replica_lag",
        _replica(lambda replica: replica["lag"]),
        "Number of log entries that this replica has not applied yet.",
    ),
    # Metrics for this node.
    Metric(
        "ready",
        _node(lambda status: bool(status["ready"])),
        "1 if this node is ready to serve the group's database.",
    ),
    Metric(
        "has_leader",
        _node(lambda status: bool(status["leader"])),
        "1 if this node currently has a leader.",
    ),
    Metric(
        "is_leader",
        _node(lambda status: status.get("leader") == status["node"]),
        "1 if this node is the leader of the group.",
    ),
    Metric(
        "disk_low",
        _node(lambda status: bool(status["disk_low"])),
        "1 if a disk that this node writes to is full or nearly full.",
    ),
    Metric(
        "damage",
        _node(lambda status: bool(status["damage"])),
        "1 if this node is out of service because its files are corrupt.",
    ),
    Metric(
        "healed",
        _node(lambda status: bool(status["healed"])),
        "1 if this raftnode has automatically repaired corrupt files since it started.",
    ),
    Metric(
        "differs",
        _node(lambda status: bool(status["differs"])),
        "1 if this node is out of service because its database has diverged from the other nodes.",
    ),
    Metric(
        "rejected_requests_total",
        _counts(lambda counts: counts["rejected_requests"]),
        "Number of requests that this machine has rejected because of overload.",
        kind="counter",
    ),
    Metric("term", _node(lambda status: status["term"]), "Current Raft term."),
    Metric(
        "commit_index",
        _node(lambda status: status["commit_index"]),
        "Highest log index known to be committed.",
    ),
    Metric(
        "applied_index",
        _node(lambda status: status["applied_index"]),
        "Highest log index applied to the local database.",
    ),
    Metric(
        "last_index",
        _node(lambda status: status["last_index"]),
        "Index of the last entry in this node's log.",
    ),
    Metric(
        "log_first_index",
        _node(lambda status: status["log_first_index"]),
        "Index of the oldest entry retained in this node's log.",
    ),
    Metric(
        "log_bytes",
        _node(lambda status: status["log_bytes"]),
        "Size of the data stored in the Raft log.",
    ),
    Metric(
        "log_disk_bytes",
        _node(lambda status: status["log_disk_bytes"]),
        "Size of the Raft log on disk, including preallocated space.",
    ),
    # Metrics for writes by this machine's application processes.
    Metric(
        "commit_duration_seconds",
        _counts.samples(lambda counts: _histogram_samples(counts["commit_s"])),
        "Time from when an application process proposes a write until this machine applies it.",
        kind="histogram",
    ),
    Metric(
        "lock_wait_seconds",
        _counts.samples(lambda counts: _histogram_samples(counts["lock_wait_s"])),
        "Time that transactions on this machine spent waiting for the write lock.",
        kind="histogram",
    ),
    Metric(
        "lock_timeouts_total",
        _counts(lambda counts: counts["events"]["gave_up"]),
        "Number of times a transaction on this machine timed out waiting for the write lock.",
        kind="counter",
    ),
    Metric(
        "locks_lost_total",
        _counts.samples(lambda counts: _samples_by_cause(counts, "lost_")),
        "Number of times a transaction on this machine yielded or lost the write lock.",
        kind="counter",
    ),
    Metric(
        "conflicts_total",
        _counts.samples(lambda counts: _samples_by_cause(counts, "conflict_")),
        "Number of transactions on this machine that failed with a TransactionConflict.",
        kind="counter",
    ),
    # Lock metrics reported by the leader.
    Metric(
        "turns_waiting",
        _locks(lambda locks: locks["waiting"]),
        "Number of transactions that hold or are waiting for a lock, as reported by the leader.",
    ),
    Metric(
        "turns_held",
        _locks(lambda locks: locks["held"]),
        "Number of non-transactional writes that are queued on the leader, waiting for a lock.",
    ),
    Metric(
        "turns_rows",
        _locks(lambda locks: locks["rows"]),
        "Number of rows locked by transactions, as reported by the leader.",
    ),
    Metric(
        "turns_longest_seconds",
        _locks(lambda locks: locks["longest_s"]),
        "Age of the oldest lock that is currently held, as reported by the leader.",
    ),
    Metric(
        "turns_granted_total",
        _locks(lambda locks: locks["granted"]),
        "Number of locks that this node has granted as the leader.",
        kind="counter",
    ),
    Metric(
        "turns_timed_out_total",
        _locks(lambda locks: locks["timed_out"]),
        "Number of locks that this node revoked because they were held for too long or the "
        "holder's node stopped responding.",
        kind="counter",
    ),
)
CERTIFICATE = Metric(
    "certificate_seconds_left",
    _no_samples,
    "Remaining validity period of this node's TLS certificate, or 0 if peers would reject it.",
)
SITE_HEALTH = Metric(
    "site_health",
    _no_samples,
    "Health of all databases and services: 1 for the current state, 0 for all other states.",
)
SITE_PROBLEMS = Metric(
    "site_problems",
    _no_samples,
    "Number of problems that the site's checks have found, by code and member.",
)
CHECKED_MACHINES = Metric(
    "checked_machines", _no_samples, "Number of machines whose checks are up to date."
)
SITE = (SITE_HEALTH, SITE_PROBLEMS, CHECKED_MACHINES)
QUEUES: dict[Metric, Callable[[Queue], float]] = {
    Metric(
        "queue_depth", _no_samples, "Number of tasks in the queue that are due but not yet started."
    ): attrgetter("depth"),
    Metric(
        "queue_age_seconds",
        _no_samples,
        "Time since the oldest waiting task in the queue became due.",
    ): attrgetter("age_s"),
    Metric("queue_aside", _no_samples, "Number of dead-lettered tasks from the queue."): attrgetter(
        "dead_lettered"
    ),
}


def exposition(groups: Mapping[str, Status]) -> str:
    """Render the metrics of all groups. `groups` maps each group's name to its status."""
    families = []
    for metric in METRICS:
        samples = [
            (suffix, {"group": group} | labels, value)
            for group, status in groups.items()
            for suffix, labels, value in metric.read(status)
        ]
        families.append(_render_family(metric, samples))
    return "".join(families)


def render_site(site: SiteView) -> str:
    """Render the metrics that cover all databases and services."""
    statuses = [overview.status for overview in site.databases]
    checked_count = len(checked_machines(statuses))
    # Healthy databases do not prove that a site without checks is healthy.
    is_known = checked_count > 0 or site.state != Health.HEALTHY
    counts = Counter((problem.code, problem.machine) for problem in reported_problems(statuses))
    problems = [
        ("", {"code": code, "member": machine or ""}, count)
        for (code, machine), count in counts.items()
    ]
    return (
        _render_family(SITE_HEALTH, _state_samples(Health, site.state) if is_known else [])
        + _render_family(SITE_PROBLEMS, problems)
        + _render_family(CHECKED_MACHINES, [("", {}, checked_count)])
    )


def render_certificate(seconds_left: int) -> str:
    """Render the certificate metric of a node that uses TLS."""
    return _render_family(CERTIFICATE, [("", {}, seconds_left)])


def render_queues(groups: Mapping[str, list[Queue]]) -> str:
    """Render the metrics of the Celery broker's queues. Empty queues have no samples."""
    families = []
    for metric, read in QUEUES.items():
        samples = [
            ("", {"group": group, "queue": queue.name}, read(queue))
            for group, queues in groups.items()
            for queue in queues
        ]
        families.append(_render_family(metric, samples))
    return "".join(families)


def _render_family(metric: Metric, samples: Iterable[Sample]) -> str:
    name = f"raftdjango_{metric.name}"
    # The unary plus converts True and False to 1 and 0.
    lines = "".join(
        f"{name}{suffix}{_render_labels(labels)} {+value}\n"
        for suffix, labels, value in samples
        if value is not None
    )
    if not lines:
        return ""
    return f"# HELP {name} {metric.help}\n# TYPE {name} {metric.kind}\n{lines}"


def _render_labels(labels: Mapping[str, str]) -> str:
    if not labels:
        return ""
    pairs = ",".join(f'{label}="{_escape(value)}"' for label, value in labels.items())
    return f"{{{pairs}}}"


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
