"""Recognizes a cluster's only member, whose database needs no proof that it is current.

A write returns only after some member has applied it, and a replica receives only the entries that
a member has applied. If there is no other member, the local file therefore has every write that has
returned, whether or not its raftnode is running. The exception is a file that has lost commits in a
crash, until the raftnode has applied its log again.
"""

from __future__ import annotations

import math
import sqlite3
import time
from typing import TYPE_CHECKING, Any

from raftdjango.conf import get_settings, group_of
from raftdjango.formats.data_dir.boot_marker import must_reapply_log
from raftdjango.formats.data_dir.divergence_marker import read_marker
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.entries import member_name

if TYPE_CHECKING:
    from collections.abc import Callable

RESULT_LIFETIME_S = 0.01
"""A new member cannot download a snapshot and commit a write this soon after its row is added."""
_SELECT_MEMBERS = "SELECT node_id FROM main.raftdjango_member"

_alone_at: dict[str, float] = {}
"""When this machine was last known to be the only member, by alias."""


def is_sole_member(alias: str, query: Callable[[str], list[Any]], snapshot_at: float) -> bool:
    """Return whether this machine is the only member. `query` sees the data as of `snapshot_at`."""
    if len(get_settings().nodes) > 1:
        return False
    oldest = time.monotonic() - RESULT_LIFETIME_S
    if _alone_at.get(alias, -math.inf) > oldest:
        return True
    if snapshot_at <= oldest or not lists_only_this_machine(query) or not _is_complete(alias):
        return False
    _alone_at[alias] = snapshot_at
    return True


def lists_only_this_machine(query: Callable[[str], list[Any]]) -> bool:
    """Return whether the database that `query` reads has no member but this machine."""
    try:
        names = [member_name(node_id) for (node_id,) in query(_SELECT_MEMBERS)]
    except sqlite3.Error:  # The raftnode has not created the system tables yet.
        return False
    return names == [get_settings().node_id]


def _is_complete(alias: str) -> bool:
    settings = get_settings()
    group_dir = settings.group_dir(group_of(alias))
    try:
        has_lost_commits = must_reapply_log(group_dir) or read_marker(group_dir).has_lost_commits
    except OSError:
        return False
    return not has_lost_commits and not is_replica(settings.data_dir)
