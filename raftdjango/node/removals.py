"""Decides when a raftnode that has been removed from the cluster exits.

Each group removes a member on its own schedule, and an interrupted `raftctl remove` may never reach
some groups. Those groups can still need the node for a majority, for example in a cluster of two.
The node therefore closes only the groups that have removed it, and exits when no other group has
it as a member. After a restart, each group discovers its removal again.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.utils.advice import ANOTHER, instruction

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.node")


class Removals:
    """The groups that have removed this node."""

    def __init__(self, exit_with: Callable[[str], None]) -> None:
        self._exit_with = exit_with
        self._exit_reasons: dict[str, str] = {}
        self._warnings: dict[str, str] = {}
        self.is_complete = False
        """Whether all groups have removed this node, so that the raftnode is exiting."""
        self.join_checks: dict[str, Callable[[], bool]] = {}
        """Maps each group name to a callback that returns whether the node has ever joined it."""

    def __contains__(self, group: str) -> bool:
        return group in self._exit_reasons

    def record(self, group: str, exit_reason: str, warning: str | None = None) -> None:
        """Record a removal, and stop the raftnode if it was the last.

        `warning` is reported immediately. `exit_reason` is not, because its advice applies only to
        a complete removal.
        """
        if warning and group not in self._warnings:
            self._warnings[group] = warning
            logger.critical("Group %s: %s", group, warning)
        self._exit_reasons.setdefault(group, exit_reason)
        if not any(
            has_joined() for name, has_joined in self.join_checks.items() if name not in self
        ):
            self.is_complete = True
            distinct_reasons = dict.fromkeys(self._exit_reasons.values())
            self._exit_with(" ".join([*distinct_reasons, *self._warnings.values()]))

    def describe(self, machine: str) -> str:
        """Return an explanation of the incomplete removal, or "" if there has been no removal."""
        if not self._exit_reasons:
            return ""
        groups = ", ".join(sorted(self._exit_reasons))
        summary = f"{machine} has been removed from only some databases ({groups})."
        advice = (
            "If a new machine has taken over this id, shut the old machine down. Otherwise, keep "
            f"its raftnode running and {instruction('remove', machine, node=ANOTHER)} to complete "
            "the removal."
        )
        return " ".join([summary, *self._warnings.values(), advice])
