"""Wait until all members agree on the voters."""

from __future__ import annotations

from tests.support.node.nodes import GROUP
from tests.support.waiting import wait_until


def await_three_voters(cluster, group: str = GROUP) -> None:
    def has_them(name: str) -> bool:
        rows = cluster.status(name, group).get("members", ())
        return sorted((row["id"], row["voter"]) for row in rows) == voters

    voters = [(name, True) for name in cluster.names]
    wait_until(lambda: all(map(has_them, cluster.names)), "three voters")
