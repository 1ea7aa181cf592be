"""The activity report of an idle node."""

from __future__ import annotations

from raftdjango.ops.health.activity import Activity, Point

NOTHING = Point(0, None, None, None, None, None, is_leaderless=False)
QUIET = Activity("n1", 10, 0.0, [NOTHING], None, [], 0, {})
