"""Renders the status of a node's groups in Prometheus' text format.

The metrics only repeat the status. What the status does not know has no sample.
"""

from __future__ import annotations

from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    Facts = Mapping[str, Any]
    Sample = tuple[str, dict[str, str], Any]
    """The suffix of the metric's name, the labels, and the value or None."""
    Reader = Callable[[Facts], Iterable[Sample]]


class Metric(NamedTuple):
    """One family of samples."""

    name: str
    """The name without "raftdjango_"."""
    read: Reader
    help: str
    kind: str = "gauge"


def _find(facts: Any, path: str) -> Any:
    for key in path.split("."):
        facts = facts.get(key) if facts else None
    return facts


def _computed(compute: Callable[[Facts], Any]) -> Reader:
    return lambda facts: [("", {}, compute(facts))]


def _number(path: str) -> Reader:
    return _computed(lambda facts: _find(facts, path))


def _seconds(key_of_ms: str) -> Reader:
    return _computed(lambda facts: None if (ms := facts.get(key_of_ms)) is None else ms / 1000)


def _flag(key: str) -> Reader:
    """Read a truth, or a text that is empty while all is well."""
    return _computed(lambda facts: bool(facts[key]) if key in facts else None)


def _one_of(path: str, states: Iterable[str]) -> Reader:
    """Give each state a sample, so that no series comes or goes when the state changes."""
    return lambda facts: [
        ("", {"state": state}, state == present)
        for state in states
        if (present := _find(facts, path))
    ]


def _each_member(read: Reader) -> Reader:
    return lambda status: [
        (suffix, {"member": member["id"], **labels}, value)
        for member in status.get("members", ())
        for suffix, labels, value in read(member)
    ]


def _by_cause(prefix: str) -> Reader:
    return lambda status: [
        ("", {"cause": event.removeprefix(prefix)}, count)
        for event, count in (_find(status, "counts.events") or {}).items()
        if event.startswith(prefix)
    ]


def _histogram(path: str) -> Reader:
    def read(status: Facts) -> Iterator[Sample]:
        if (found := _find(status, path)) is not None:
            bounds = [*(str(float(bound)) for bound in found["bounds"]), "+Inf"]
            for bound, count in zip(bounds, accumulate(found["counts"]), strict=True):
                yield "_bucket", {"le": bound}, count
            yield "_sum", {}, found["sum"]
            yield "_count", {}, sum(found["counts"])

    return read


def _versions(member: Facts) -> Iterator[Sample]:
    if versions := member.get("versions"):
        names = "raftdjango", "Django", "Python", "SQLite"
        yield "", {name.lower(): versions.get(name, "") for name in names}, 1


def _members_replicas(status: Facts) -> Iterator[Sample]:
    if (tree := _find(status, "replicas.tree")) is not None:
        counts = {row["id"]: row["replicas"] for row in tree if not row["depth"]}
        for member in status["members"]:
            yield "", {"member": member["id"]}, counts.get(member["id"], 0)


def _source(status: Facts) -> Iterator[Sample]:
    if source := _find(status, "replica.source"):
        yield "", {"node": status["node"], "source": source}, len(status["replica"]["path"])


def _last_contact_ms(member: Facts) -> Any:
    # A new leader has had no contact with a dead one, but this node remembers it.
    contact_ms = member.get("last_contact_ms")
    return member.get("heard_ms") if contact_ms is None else contact_ms


METRICS = (
    # The cluster.
    Metric("health", _one_of("health.state", Health), "1 for the state that the cluster is in."),
    Metric(
        "tolerated_failures",
        _number("health.survives"),
        "How many more machines the cluster can lose and still accept writes.",
    ),
    Metric(
        "last_backup_timestamp_seconds",
        _number("last_backup.time"),
        "When the last backup was made, on any machine.",
    ),
    Metric(
        "last_comparison_timestamp_seconds",
        _number("last_comparison.time"),
        "When the members last compared their databases.",
    ),
    Metric(
        "archive_lag_seconds",
        _number("archive.lag_s"),
        "How long the oldest entry that is not in the archive has waited.",
    ),
    Metric(
        "archive_oldest_timestamp_seconds",
        _number("archive.oldest_time"),
        "The earliest moment in the archive.",
    ),
    Metric(
        "archive_complete_since_timestamp_seconds",
        _number("archive.complete_since"),
        "The moment from which the archive has no gap.",
    ),
    Metric(
        "elections_total",
        _number("counts.elections"),
        "Elections whose winner this node has heard of.",
        "counter",
    ),
    # Each member.
    Metric(
        "member_state",
        _each_member(_one_of("state", MemberState)),
        "1 for the state that a member is in.",
    ),
    Metric("member_voter", _each_member(_number("voter")), "1 if a member has a vote."),
    Metric("member_info", _each_member(_versions), "The versions that a member runs."),
    Metric("member_lag", _each_member(_number("lag")), "Entries that a member has yet to apply."),
    Metric(
        "member_match_index",
        _each_member(_number("match_index")),
        "Last log index known to be on a member, as its leader knows it.",
    ),
    Metric(
        "member_silence_seconds",
        _each_member(_seconds("heard_ms")),
        "How long ago a member was last heard.",
    ),
    Metric(
        "member_round_trip_seconds",
        _each_member(_seconds("round_trip_ms")),
        "The round trip from this node to a member that answers.",
    ),
    Metric(
        "member_uptime_seconds",
        _each_member(_number("uptime_s")),
        "For how long the raftnode of a member that answers has run.",
    ),
    Metric(
        "member_database_bytes",
        _each_member(_number("database_bytes")),
        "The size of a member's database.",
    ),
    Metric("member_log_bytes", _each_member(_number("log_bytes")), "The size of a member's log."),
    Metric(
        "member_free_bytes",
        _each_member(_number("free_bytes")),
        "The free space on a member's disk.",
    ),
    # The replicas, on a member. No series has a replica's name, since there may be thousands.
    Metric("replicas", _number("replicas.count"), "The replicas that follow the cluster."),
    Metric("replicas_behind", _number("replicas.behind"), "The replicas that are not up to date."),
    Metric(
        "replicas_largest_lag",
        _number("replicas.lag_max"),
        "Entries that the slowest replica has yet to apply.",
    ),
    Metric("member_replicas", _members_replicas, "The replicas in the branch beneath a member."),
    # This node, if it is a replica.
    Metric("replica_depth", _source, "The steps from a member down to this replica."),
    Metric("replica_lag", _number("replica.lag"), "Entries that this replica has yet to apply."),
    # This node.
    Metric("ready", _flag("ready"), "1 while this node serves the group's database."),
    Metric("has_leader", _flag("leader"), "1 while this node knows a leader."),
    Metric(
        "is_leader",
        _computed(lambda status: status.get("leader") == status.get("node", "")),
        "1 where this node leads the group.",
    ),
    Metric(
        "disk_low",
        _flag("disk_low"),
        "1 while a disk that this node writes to is nearly full, or full.",
    ),
    Metric(
        "damage",
        _flag("damage"),
        "1 while files of this node are damaged, and the node is out of service.",
    ),
    Metric(
        "healed", _flag("healed"), "1 if this raftnode has healed damaged files since it started."
    ),
    Metric(
        "differs",
        _flag("differs"),
        "1 while this node's database differs from the others', and the node is out of service.",
    ),
    Metric("term", _number("term"), "Current term."),
    Metric("commit_index", _number("commit_index"), "Last log index known to be committed."),
    Metric(
        "applied_index", _number("applied_index"), "Last log index that the local database shows."
    ),
    Metric("last_index", _number("last_index"), "Last log index on this node."),
    Metric(
        "log_first_index", _number("log_first_index"), "First log index that this node still has."
    ),
    Metric("log_bytes", _number("log_bytes"), "What has been written to the log."),
    Metric(
        "log_disk_bytes",
        _number("log_disk_bytes"),
        "Size of the log on disk, with the room that is kept free for what will come.",
    ),
    # The writes of this machine's workers.
    Metric(
        "commit_duration_seconds",
        _histogram("counts.commit_s"),
        "The time from a worker's proposal of a write until this machine had applied it.",
        "histogram",
    ),
    Metric(
        "lock_wait_seconds",
        _histogram("counts.lock_wait_s"),
        "How long this machine's transactions have waited for the write lock.",
        "histogram",
    ),
    Metric(
        "lock_timeouts_total",
        _number("counts.events.gave_up"),
        "How often this machine's transactions have waited for the write lock in vain.",
        "counter",
    ),
    Metric(
        "locks_lost_total",
        _by_cause("lost_"),
        "How often this machine's transactions have yielded or lost the write lock.",
        "counter",
    ),
    Metric(
        "conflicts_total",
        _by_cause("conflict_"),
        "This machine's transactions that have ended with a TransactionConflict.",
        "counter",
    ),
    # The locks, at the leader.
    Metric(
        "turns_waiting",
        _number("turns.waiting"),
        "Transactions that have a lock or wait for one, at the leader.",
    ),
    Metric(
        "turns_held",
        _number("turns.held"),
        "Writes without a transaction that the leader keeps until a lock is free.",
    ),
    Metric(
        "turns_rows", _number("turns.rows"), "Rows that transactions have locked, at the leader."
    ),
    Metric(
        "turns_longest_seconds",
        _number("turns.longest_s"),
        "How long the oldest lock has been held, at the leader.",
    ),
    Metric(
        "turns_granted_total",
        _number("turns.granted"),
        "Locks that this node has granted as leader.",
        "counter",
    ),
    Metric(
        "turns_timed_out_total",
        _number("turns.timed_out"),
        "Locks that it has ended because they took too long or their node fell silent.",
        "counter",
    ),
)
DEPRECATED = (
    Metric(
        "member_last_contact_ms",
        _each_member(_computed(_last_contact_ms)),
        "Deprecated: use raftdjango_member_silence_seconds.",
    ),
    Metric(
        "turns_longest_s",
        _number("turns.longest_s"),
        "Deprecated: use raftdjango_turns_longest_seconds.",
    ),
)
"""Released names that abbreviate their unit, which Prometheus' conventions forbid."""
CERTIFICATE = Metric(
    "certificate_seconds_left",
    _number("seconds_left"),
    "For how long this node's certificate is still valid; 0 if peers would refuse it.",
)


def exposition(groups: Mapping[str, Facts], *, deprecated: bool = True) -> str:
    """Return the page of metrics. `groups` maps each group's name to its status."""
    # A replica knows only its own health, which the alerts would take for the cluster's.
    sources = [
        ({"group": group}, {**status, "health": None} if "replica" in status else status)
        for group, status in groups.items()
    ]
    metrics = METRICS + DEPRECATED if deprecated else METRICS
    return "".join(_family(metric, sources) for metric in metrics)


def of_certificate(seconds_left: int) -> str:
    """Return the lines for a node that speaks TLS."""
    return _family(CERTIFICATE, [({}, {"seconds_left": seconds_left})])


def _family(metric: Metric, sources: Iterable[tuple[dict[str, str], Facts]]) -> str:
    name = f"raftdjango_{metric.name}"
    samples = "".join(
        f"{name}{suffix}{_labels(outer | labels)} {+value}\n"  # The sign makes 1 of True.
        for outer, facts in sources
        for suffix, labels, value in metric.read(facts)
        if value is not None
    )
    return samples and f"# HELP {name} {metric.help}\n# TYPE {name} {metric.kind}\n{samples}"


def _labels(labels: Mapping[str, str]) -> str:
    inside = ",".join(f'{label}="{_escape(content)}"' for label, content in labels.items())
    return inside and f"{{{inside}}}"


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
