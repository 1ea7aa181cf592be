"""A fake raftnode that returns the status that a test chooses, or does not respond."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from raftdjango.backends.node_client.interface import unavailable_error
from raftdjango.formats.wire.status import MemberState, unreported_row
from raftdjango.node.problems import ProblemKind, Problems
from raftdjango.node.status.condition import LAG_ENTRIES_MAX, evaluate_condition
from raftdjango.node.status.summary import down_health, summarize
from raftdjango.ops.health import status as status_module

LEADER_STATUS: dict[str, Any] = {
    "node": "n1",
    "cluster_id": "5f0c7d1e9a",
    "role": "leader",
    "term": 7,
    "leader": "n1",
    "commit_index": 123456,
    "applied_index": 123450,
    "log_first_index": 100001,
    "log_held_up_by": [],
    "log_bytes": 3 * 1024 * 1024,
    "log_disk_bytes": 32 * 1024 * 1024,
    "members_told_ms": 0,
    "members": [
        {
            "id": "n1",
            "address": "http://127.0.0.1:7001",
            "role": "leader",
            "match_index": 123456,
            "lag": 0,
            "last_contact_ms": 0,
        },
        {
            "id": "n2",
            "address": "http://127.0.0.1:7002",
            "role": "follower",
            "match_index": 120000,
            "lag": 3456,
            "last_contact_ms": 40,
        },
        {
            "id": "n3",
            "address": "http://127.0.0.1:7003",
            "role": "follower",
            "match_index": 100,
            "lag": 123356,
            "last_contact_ms": 65000,
        },
    ],
}
FOLLOWER_STATUS: dict[str, Any] = {
    **LEADER_STATUS,
    "node": "n2",
    "role": "follower",
    "members_told_ms": None,
    "members": [
        {**row, "match_index": None, "lag": None, "last_contact_ms": None}
        for row in LEADER_STATUS["members"]
    ],
}
CLOSED_STATUS: dict[str, Any] = {
    "node": "n1",
    "cluster_id": "5f0c7d1e9a",
    **dict.fromkeys(("role", "term", "leader", "commit_index", "last_index")),
    "level": 8,
    "applied_index": 123450,
    "members": [],
    "expected": {},
    "ready": False,
    "not_ready_reason": "it reopens its database",
    "health": down_health("n1 is not ready: it reopens its database"),
}
"""The status of a member whose database is closed."""
WARNINGS = {"stuck_warning": ProblemKind.STUCK_ENTRY, "disk_low": ProblemKind.DISK_LOW}
"""Maps the keys of warning texts in a fake status to their kinds of problem."""


def not_ready(kind: ProblemKind, text: str) -> dict[str, Any]:
    """Return the status fields that mark a node as not ready."""
    return {"not_ready_reason": text, "reason_code": kind.name.lower()}


def own_report(status: dict[str, Any], *, is_behind: bool = False) -> dict[str, Any]:
    """Return the fields that a node with this status would report in its own member row."""
    text = status.get("not_ready_reason", "")
    code = status.get("reason_code", "")
    record = Problems(status["node"], "default").record
    reason = record(ProblemKind[code.upper()], text) if text else None
    warnings = [record(kind, status[key]) for key, kind in WARNINGS.items() if key in status]
    state, reported = evaluate_condition(reason, warnings, is_behind=is_behind)
    problems = [problem.to_member_json() for problem in reported]
    return unreported_row(state) | {"reason": text, "reason_code": code, "problems": problems}


def with_health(status: dict[str, Any]) -> dict[str, Any]:
    """Return the status with `health` and member states derived from its other fields."""
    if "health" in status:
        return status

    def described(row: dict[str, Any]) -> dict[str, Any]:
        heard_ms = row["last_contact_ms"]
        if row["id"] == status["node"]:
            info = own_report(status)
        elif heard_ms is None:
            info = unreported_row(MemberState.UNKNOWN)
        elif heard_ms >= 3000:
            info = unreported_row(MemberState.DOWN)
        else:
            is_behind = (row["lag"] or 0) > LAG_ENTRIES_MAX
            info = unreported_row(MemberState.BEHIND if is_behind else MemberState.UP)
        return {**info, "heard_ms": heard_ms, **row}

    members = [described(row) for row in status["members"]]
    status = {"last_backup": None, "last_comparison": None, **status, "members": members}
    return status | {"health": summarize(status)}


class FakeClient:
    """A `NodeClient` that has only `status`."""

    def __init__(self, status: dict[str, Any] | None) -> None:
        self._status = status

    def status(self, *, timeout_s: float) -> dict[str, Any]:
        if self._status is None:
            raise unavailable_error("no raftnode answers at /x/node.sock", has_remedy=False)
        return with_health(self._status)


@contextmanager
def raftnode_says(status: dict[str, Any] | None, alias: str = "default") -> Iterator[None]:
    """Fake the status of a database's raftnode.

    If `status` is None, the raftnode does not respond to status requests. Writes still work.
    """
    before = status_module.node_client

    def client(asked: str) -> Any:
        return FakeClient(status) if asked == alias else before(asked)

    with mock.patch.object(status_module, "node_client", client):
        yield
