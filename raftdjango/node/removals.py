"""Decides when a raftnode that has been removed from the cluster exits.

Each group removes a member on its own schedule, and an interrupted `raftctl remove` may never reach
some groups. Those groups can still need the node for a majority, for example in a cluster of two.
The node therefore closes only the groups that have removed it, and exits when no other group has
it as a member. After a restart, each group discovers its removal again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.wire.advice import MANAGE

if TYPE_CHECKING:
    from collections.abc import Callable


class Removals:
    """The groups that have removed this node."""

    def __init__(self, exit_with: Callable[[str], None]) -> None:
        self._exit_with = exit_with
        self._exit_reasons: dict[str, str] = {}
        self.join_checks: dict[str, Callable[[], bool]] = {}
        """Maps each group name to a callback that returns whether the node has ever joined it."""

    def __contains__(self, group: str) -> bool:
        return group in self._exit_reasons

    def record(self, group: str, exit_reason: str) -> None:
        """Record a removal, and stop the raftnode if it was the last."""
        self._exit_reasons.setdefault(group, exit_reason)
        if not any(
            has_joined() for name, has_joined in self.join_checks.items() if name not in self
        ):
            # Keep every distinct reason, because it may name a database with lost writes.
            self._exit_with(" ".join(dict.fromkeys(self._exit_reasons.values())))

    def describe(self, machine: str) -> str:
        """Return an explanation of the incomplete removal, or "" if there has been no removal."""
        if not self._exit_reasons:
            return ""
        return (
            f"{machine} has been removed from only some databases "
            f"({', '.join(sorted(self._exit_reasons))}). Unless a new machine is replacing it, "
            f"keep its raftnode running, and run '{MANAGE} raftctl remove {machine}' on another "
            "machine to complete the removal."
        )
