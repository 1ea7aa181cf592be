"""Fake statuses of a cluster with three members."""

from __future__ import annotations

from typing import Any

from raftdjango.formats.wire.status import MemberState, unreported_row
from raftdjango.node.status.summary import summarize
from tests.support.fake_status import LEADER_STATUS

VERSIONS = {"raftdjango": "0.1.0", "Django": "5.2.1", "Python": "3.11.2", "SQLite": "3.40.1"}


def member(name: str, **fields: Any) -> dict[str, Any]:
    return unreported_row(MemberState.UP) | {
        "id": name,
        "member": name,
        "address": f"http://{name}:7001",
        "role": "leader" if name == "n1" else "follower",
        "voter": True,
        "wanted": "voter",
        "match_index": 123456,
        "lag": 0,
        "last_contact_ms": 10,
        "versions": VERSIONS,
        **fields,
    }


def status(*members: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """Return the status of n1, n2 and n3, which are up unless `members` overrides their rows."""
    by_name = {row["id"]: row for row in [*map(member, ("n1", "n2", "n3")), *members]}
    made = {**LEADER_STATUS, "group": "default", "level": 8, "ready": True, "expected": {}}
    made |= {"members": list(by_name.values()), **fields}
    return made | {"health": summarize(made)}
