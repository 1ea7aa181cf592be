"""Renders the status of a node's groups in Prometheus' text format, without a client library."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Samples = list[tuple[dict[str, str], float]]
"""The samples of one metric, each with its labels and its value."""

GAUGES = {
    "term": "Current term.",
    "commit_index": "Last log index known to be committed.",
    "applied_index": "Last log index that the local database shows.",
    "last_index": "Last log index on this node.",
    "log_first_index": "First log index that this node still has.",
    "log_bytes": "What has been written to the log.",
    "log_disk_bytes": (
        "Size of the log on disk, with the room that is kept free for what will come."
    ),
    "cluster_time_ms": "Cluster time as this node estimates it.",
}
"""The numeric keys of a group's status, with their help texts. Missing keys are not exported."""
LOCK_GAUGES = {
    "waiting": "Transactions that have a lock or wait for one, at the leader.",
    "held": "Writes without a transaction that the leader keeps until a lock is free.",
    "rows": "Rows that transactions have locked, at the leader.",
    "longest_s": "How long the oldest lock has been held, in seconds.",
}
LOCK_COUNTERS = {
    "granted": "Locks that this node has granted as leader, since its start.",
    "timed_out": "Of those, ended because they took too long or their node fell silent.",
}
FLAGS = {
    "ready": "1 while this node serves the group's database.",
    "disk_low": "1 while a disk that this node writes to is nearly full, or full.",
    "damage": "1 while files of this node are damaged, and the node is out of service.",
    "healed": "1 if this raftnode has healed damaged files since it started.",
    "differs": (
        "1 while this node's database differs from the others', and the node is out of service."
    ),
}
"""The keys of a group's status that are exported as 0 or 1."""
MEMBER_GAUGES = {
    "lag": "Entries by which a member is behind, as its leader knows it.",
    "match_index": "Last log index known to be on a member, as its leader knows it.",
    "last_contact_ms": "Milliseconds since a member was last heard of.",
}


def exposition(groups: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the page of metrics. `groups` maps each group's name to its status."""
    lines: list[str] = []
    for name, text in GAUGES.items():
        lines.extend(_family(f"raftdjango_{name}", text, _numbers(groups, name)))
    leading: Samples = [
        ({"group": group}, int(status.get("leader") == status.get("node")))
        for group, status in groups.items()
        if "node" in status
    ]
    lines.extend(_family("raftdjango_is_leader", "1 where this node leads the group.", leading))
    known: Samples = [
        ({"group": group}, int(bool(status.get("leader")))) for group, status in groups.items()
    ]
    lines.extend(_family("raftdjango_has_leader", "1 while this node knows a leader.", known))
    for name, text in FLAGS.items():
        flags: Samples = [
            ({"group": group}, int(bool(status[name])))
            for group, status in groups.items()
            if name in status
        ]
        lines.extend(_family(f"raftdjango_{name}", text, flags))
    locks = {group: status["turns"] for group, status in groups.items() if "turns" in status}
    for name, text in LOCK_GAUGES.items():
        lines.extend(_family(f"raftdjango_turns_{name}", text, _numbers(locks, name)))
    for name, text in LOCK_COUNTERS.items():
        samples = _numbers(locks, name)
        lines.extend(_family(f"raftdjango_turns_{name}_total", text, samples, kind="counter"))
    for name, text in MEMBER_GAUGES.items():
        lines.extend(_family(f"raftdjango_member_{name}", text, _members(groups, name)))
    return "\n".join(lines) + "\n"


def of_certificate(seconds_left: int) -> str:
    """Return the lines for a node that speaks TLS."""
    text = "For how long this node's certificate is still valid; 0 if peers would refuse it."
    lines = _family("raftdjango_certificate_seconds_left", text, [({}, seconds_left)])
    return "\n".join(lines) + "\n"


def _numbers(groups: Mapping[str, Mapping[str, Any]], name: str) -> Samples:
    return [
        ({"group": group}, status[name])
        for group, status in groups.items()
        if isinstance(status.get(name), int | float)
    ]


def _members(groups: Mapping[str, Mapping[str, Any]], name: str) -> Samples:
    return [
        ({"group": group, "member": str(member["id"])}, member[name])
        for group, status in groups.items()
        for member in status.get("members", ())
        if isinstance(member.get(name), int | float)
    ]


def _family(name: str, text: str, samples: Samples, kind: str = "gauge") -> Iterator[str]:
    if not samples:
        return
    yield f"# HELP {name} {text}"
    yield f"# TYPE {name} {kind}"
    for labels, value in samples:
        inside = ",".join(f'{label}="{_escape(content)}"' for label, content in labels.items())
        yield f"{name}{{{inside}}} {value}" if inside else f"{name} {value}"


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
