"""Renders the status of a node's groups in Prometheus' text format.

The metrics repeat the status, and what it does not know has no sample. Only the certificate and the
queues of tasks have sources of their own.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from raftdjango.node.problems import Problem
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from raftdjango.ops.health.queues import Queue
    from raftdjango.wire.status import CountsStatus, HealthStatus, Histogram, MemberStatus, Status

T = TypeVar("T")
Sample = tuple[str, dict[str, str], float | None]
"""The suffix of the metric's name, the labels, and the value."""


class Metric(NamedTuple):
    """One family of samples."""

    name: str
    """The name without "raftdjango_"."""
    read: Callable[[Status], Iterable[Sample]]
    help: str
    kind: str = "gauge"


class _Part(Generic[T]):
    """Makes the readers of one part of the status. A key that the status lacks has no sample."""

    def __init__(self, find: Callable[[Status], Iterable[tuple[dict[str, str], T | None]]]) -> None:
        self._find = find

    def __call__(self, read: Callable[[T], float | None]) -> Callable[[Status], Iterable[Sample]]:
        return self.samples(lambda part: [("", {}, read(part))])

    def samples(
        self, read: Callable[[T], Iterable[Sample]]
    ) -> Callable[[Status], Iterable[Sample]]:
        """Return the reader of a metric that has several samples, or labels."""

        def samples(status: Status) -> Iterator[Sample]:
            for outer, part in self._find(status):
                if part is not None:
                    with suppress(KeyError):
                        for suffix, labels, value in read(part):
                            yield suffix, outer | labels, value

        return samples


def _under(find: Callable[[Status], T | None]) -> _Part[T]:
    return _Part(lambda status: [({}, find(status))])


_node = _under(lambda status: status)
# A replica knows only its own health, which the alerts would take for the cluster's.
_health = _under(lambda status: None if "replica" in status else status.get("health"))
_last_backup = _under(lambda status: status.get("last_backup"))
_last_comparison = _under(lambda status: status.get("last_comparison"))
_archive = _under(lambda status: status.get("archive"))
_replicas = _under(lambda status: status.get("replicas"))
_replica = _under(lambda status: status.get("replica"))
_counts = _under(lambda status: status.get("counts"))
_turns = _under(lambda status: status.get("turns"))
_member = _Part(lambda status: [({"member": row["id"]}, row) for row in status.get("members", [])])


def _seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


def _one_of(states: Iterable[str], present: str) -> list[Sample]:
    """Give each state a sample, so that no series comes or goes when the state changes."""
    return [("", {"state": state}, state == present) for state in states]


def _problems(health: HealthStatus) -> Iterator[Sample]:
    """Count the current problems by code and member. A member may have several of one kind."""
    problems = map(Problem.from_health_json, health["problems"])
    counts = Counter((problem.code, problem.severity, problem.machine) for problem in problems)
    for (code, severity, machine), count in counts.items():
        yield "", {"code": code, "severity": severity.name.lower(), "member": machine or ""}, count


def _by_cause(counts: CountsStatus, prefix: str) -> list[Sample]:
    return [
        ("", {"cause": event.removeprefix(prefix)}, count)
        for event, count in counts["events"].items()
        if event.startswith(prefix)
    ]


def _histogram(found: Histogram) -> Iterator[Sample]:
    bounds = [*(str(float(bound)) for bound in found["bounds"]), "+Inf"]
    for bound, count in zip(bounds, accumulate(found["counts"]), strict=True):
        yield "_bucket", {"le": bound}, count
    yield "_sum", {}, found["sum"]
    yield "_count", {}, sum(found["counts"])


def _versions(member: MemberStatus) -> Iterator[Sample]:
    if versions := member["versions"]:
        names = "raftdjango", "Django", "Python", "SQLite"
        yield "", {name.lower(): versions.get(name, "") for name in names}, 1


def _members_replicas(status: Status) -> Iterator[Sample]:
    if replicas := status.get("replicas"):
        counts = {row["id"]: row["replicas"] for row in replicas["tree"] if not row["depth"]}
        for member in status["members"]:
            yield "", {"member": member["id"]}, counts.get(member["id"], 0)


def _source(status: Status) -> Iterator[Sample]:
    if (place := status.get("replica")) and place["source"]:
        yield "", {"node": status["node"], "source": place["source"]}, len(place["path"])


def _last_contact_ms(member: MemberStatus) -> int | None:
    # A new leader has had no contact with a dead one, but this node remembers it.
    contact_ms = member.get("last_contact_ms")
    return member.get("heard_ms") if contact_ms is None else contact_ms


METRICS = (
    # The cluster.
    Metric(
        "health",
        _health.samples(lambda it: _one_of(Health, it["state"])),
        "1 for the state that the cluster is in.",
    ),
    Metric(
        "problems",
        _health.samples(_problems),
        "The number of current problems, by code, severity and member.",
    ),
    Metric(
        "tolerated_failures",
        _health(lambda it: it["survives"]),
        "How many more machines the cluster can lose and still accept writes.",
    ),
    Metric(
        "last_backup_timestamp_seconds",
        _last_backup(lambda it: it["time"]),
        "When the last backup was made, on any machine.",
    ),
    Metric(
        "last_comparison_timestamp_seconds",
        _last_comparison(lambda it: it["time"]),
        "When the members last compared their databases.",
    ),
    Metric(
        "archive_lag_seconds",
        _archive(lambda it: it["lag_s"]),
        "How long the oldest entry that is not in the archive has waited.",
    ),
    Metric(
        "archive_oldest_timestamp_seconds",
        _archive(lambda it: it["oldest_time"]),
        "The earliest moment in the archive.",
    ),
    Metric(
        "archive_complete_since_timestamp_seconds",
        _archive(lambda it: it["complete_since"]),
        "The moment from which the archive has no gap.",
    ),
    Metric(
        "elections_total",
        _counts(lambda it: it["elections"]),
        "Elections whose winner this node has heard of.",
        "counter",
    ),
    # Each member.
    Metric(
        "member_state",
        _member.samples(lambda it: _one_of(MemberState, it["state"])),
        "1 for the state that a member is in.",
    ),
    Metric("member_voter", _member(lambda it: it["voter"]), "1 if a member has a vote."),
    Metric("member_info", _member.samples(_versions), "The versions that a member runs."),
    Metric("member_lag", _member(lambda it: it["lag"]), "Entries that a member has yet to apply."),
    Metric(
        "member_match_index",
        _member(lambda it: it["match_index"]),
        "Last log index known to be on a member, as its leader knows it.",
    ),
    Metric(
        "member_silence_seconds",
        _member(lambda it: _seconds(it["heard_ms"])),
        "How long ago a member was last heard.",
    ),
    Metric(
        "member_round_trip_seconds",
        _member(lambda it: _seconds(it["round_trip_ms"])),
        "The round trip from this node to a member that answers.",
    ),
    Metric(
        "member_uptime_seconds",
        _member(lambda it: it["uptime_s"]),
        "For how long the raftnode of a member that answers has run.",
    ),
    Metric(
        "member_database_bytes",
        _member(lambda it: it["database_bytes"]),
        "The size of a member's database.",
    ),
    Metric("member_log_bytes", _member(lambda it: it["log_bytes"]), "The size of a member's log."),
    Metric(
        "member_free_bytes",
        _member(lambda it: it["free_bytes"]),
        "The free space on a member's disk.",
    ),
    # The replicas, on a member. No series has a replica's name, since there may be thousands.
    Metric("replicas", _replicas(lambda it: it["count"]), "The replicas that follow the cluster."),
    Metric(
        "replicas_behind",
        _replicas(lambda it: it["behind"]),
        "The replicas that are not up to date.",
    ),
    Metric(
        "replicas_largest_lag",
        _replicas(lambda it: it["lag_max"]),
        "Entries that the slowest replica has yet to apply.",
    ),
    Metric("member_replicas", _members_replicas, "The replicas in the branch beneath a member."),
    # This node, if it is a replica.
    Metric("replica_depth", _source, "The steps from a member down to this replica."),
    Metric(
        "replica_lag", _replica(lambda it: it["lag"]), "Entries that this replica has yet to apply."
    ),
    # This node.
    Metric(
        "ready",
        _node(lambda it: bool(it["ready"])),
        "1 while this node serves the group's database.",
    ),
    Metric("has_leader", _node(lambda it: bool(it["leader"])), "1 while this node knows a leader."),
    Metric(
        "is_leader",
        _node(lambda it: it.get("leader") == it["node"]),
        "1 where this node leads the group.",
    ),
    Metric(
        "disk_low",
        _node(lambda it: bool(it["disk_low"])),
        "1 while a disk that this node writes to is nearly full, or full.",
    ),
    Metric(
        "damage",
        _node(lambda it: bool(it["damage"])),
        "1 while files of this node are damaged, and the node is out of service.",
    ),
    Metric(
        "healed",
        _node(lambda it: bool(it["healed"])),
        "1 if this raftnode has healed damaged files since it started.",
    ),
    Metric(
        "differs",
        _node(lambda it: bool(it["differs"])),
        "1 while this node's database differs from the others', and the node is out of service.",
    ),
    Metric("term", _node(lambda it: it["term"]), "Current term."),
    Metric(
        "commit_index",
        _node(lambda it: it["commit_index"]),
        "Last log index known to be committed.",
    ),
    Metric(
        "applied_index",
        _node(lambda it: it["applied_index"]),
        "Last log index that the local database shows.",
    ),
    Metric("last_index", _node(lambda it: it["last_index"]), "Last log index on this node."),
    Metric(
        "log_first_index",
        _node(lambda it: it["log_first_index"]),
        "First log index that this node still has.",
    ),
    Metric("log_bytes", _node(lambda it: it["log_bytes"]), "What has been written to the log."),
    Metric(
        "log_disk_bytes",
        _node(lambda it: it["log_disk_bytes"]),
        "Size of the log on disk, with the room that is kept free for what will come.",
    ),
    # The writes of this machine's workers.
    Metric(
        "commit_duration_seconds",
        _counts.samples(lambda it: _histogram(it["commit_s"])),
        "The time from a worker's proposal of a write until this machine had applied it.",
        "histogram",
    ),
    Metric(
        "lock_wait_seconds",
        _counts.samples(lambda it: _histogram(it["lock_wait_s"])),
        "How long this machine's transactions have waited for the write lock.",
        "histogram",
    ),
    Metric(
        "lock_timeouts_total",
        _counts(lambda it: it["events"]["gave_up"]),
        "How often this machine's transactions have waited for the write lock in vain.",
        "counter",
    ),
    Metric(
        "locks_lost_total",
        _counts.samples(lambda it: _by_cause(it, "lost_")),
        "How often this machine's transactions have yielded or lost the write lock.",
        "counter",
    ),
    Metric(
        "conflicts_total",
        _counts.samples(lambda it: _by_cause(it, "conflict_")),
        "This machine's transactions that have ended with a TransactionConflict.",
        "counter",
    ),
    # The locks, at the leader.
    Metric(
        "turns_waiting",
        _turns(lambda it: it["waiting"]),
        "Transactions that have a lock or wait for one, at the leader.",
    ),
    Metric(
        "turns_held",
        _turns(lambda it: it["held"]),
        "Writes without a transaction that the leader keeps until a lock is free.",
    ),
    Metric(
        "turns_rows",
        _turns(lambda it: it["rows"]),
        "Rows that transactions have locked, at the leader.",
    ),
    Metric(
        "turns_longest_seconds",
        _turns(lambda it: it["longest_s"]),
        "How long the oldest lock has been held, at the leader.",
    ),
    Metric(
        "turns_granted_total",
        _turns(lambda it: it["granted"]),
        "Locks that this node has granted as leader.",
        "counter",
    ),
    Metric(
        "turns_timed_out_total",
        _turns(lambda it: it["timed_out"]),
        "Locks that it has ended because they took too long or their node fell silent.",
        "counter",
    ),
)
DEPRECATED = (
    Metric(
        "member_last_contact_ms",
        _member(_last_contact_ms),
        "Deprecated: use raftdjango_member_silence_seconds.",
    ),
    Metric(
        "turns_longest_s",
        _turns(lambda it: it["longest_s"]),
        "Deprecated: use raftdjango_turns_longest_seconds.",
    ),
)
"""Released names that abbreviate their unit, which Prometheus' conventions forbid."""
CERTIFICATE = Metric(
    "certificate_seconds_left",
    lambda status: (),  # No group's status has it: see `of_certificate`.
    "For how long this node's certificate is still valid; 0 if peers would refuse it.",
)
QUEUES: dict[Metric, Callable[[Queue], float]] = {
    Metric(f"queue_{name}", lambda status: (), text): read
    for name, read, text in (
        ("depth", attrgetter("depth"), "Tasks of a queue that are due and have not begun."),
        ("age_seconds", attrgetter("age_s"), "For how long the oldest of them has been due."),
        ("aside", attrgetter("aside"), "Dead-lettered tasks of a queue."),
    )
}


def exposition(groups: Mapping[str, Status], *, deprecated: bool = True) -> str:
    """Return the page of metrics. `groups` maps each group's name to its status."""
    page = []
    for metric in METRICS + DEPRECATED if deprecated else METRICS:
        samples = [
            (suffix, {"group": group} | labels, value)
            for group, status in groups.items()
            for suffix, labels, value in metric.read(status)
        ]
        page.append(_family(metric, samples))
    return "".join(page)


def of_certificate(seconds_left: int) -> str:
    """Return the lines for a node that speaks TLS."""
    return _family(CERTIFICATE, [("", {}, seconds_left)])


def of_queues(groups: Mapping[str, list[Queue]]) -> str:
    """Return the lines for the queues of Celery's broker. An empty queue has none."""
    queues = [(group, queue) for group, each in groups.items() for queue in each]
    return "".join(
        _family(
            metric, [("", {"group": group, "queue": it.name}, read(it)) for group, it in queues]
        )
        for metric, read in QUEUES.items()
    )


def _family(metric: Metric, samples: Iterable[Sample]) -> str:
    name = f"raftdjango_{metric.name}"
    lines = "".join(
        f"{name}{suffix}{_labels(labels)} {+value}\n"  # The sign makes 1 of True.
        for suffix, labels, value in samples
        if value is not None
    )
    return lines and f"# HELP {name} {metric.help}\n# TYPE {name} {metric.kind}\n{lines}"


def _labels(labels: Mapping[str, str]) -> str:
    inside = ",".join(f'{label}="{_escape(content)}"' for label, content in labels.items())
    return inside and f"{{{inside}}}"


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
