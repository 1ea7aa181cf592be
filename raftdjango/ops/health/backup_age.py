"""Find the databases whose daily backup is overdue."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of, is_cache_only
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.ops.health.audit_trail import read_audit_trail, submit
from raftdjango.ops.health.site_view import describe_scope
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

BACKUP_AGE_MAX_S = 26 * 3600
"""The age at which a daily backup is overdue. This allows two hours for the backup to finish."""
BACKUPS_EXPECTED = "backups-expected"
"""The kind and key of the event that records when `BACKUPS` was first seen to be set."""


def check_backups(site: SiteView) -> Findings:
    """Return one problem that covers all databases with an overdue backup."""
    if "replica" in site.statuses[0]:  # A replica has no audit trail.
        return None
    overdue = {item.alias: text for item in _backed_up(site) if (text := _describe_overdue(item))}
    if not overdue:
        return []
    text = next(iter(overdue.values()))
    if len(overdue) > 1:
        text += f" {describe_scope(list(overdue))}"
    return [Problem.create(ProblemKind.OVERDUE_BACKUP, text)]


def expect_backups(site: SiteView) -> None:
    """Record the time from which backups are expected, unless it is already recorded.

    A new database has no backup until the timer first fires. The time is stored so that restarts of
    the alert service do not extend that grace period. The audit trail keeps the earliest event.
    """
    node = get_settings().node_id
    for overview in _backed_up(site):
        if all(event.kind != BACKUPS_EXPECTED for event in read_audit_trail(overview.alias)):
            text = "The alert service began to expect daily backups."
            submit(overview.alias, new_event(BACKUPS_EXPECTED, node, text, key=BACKUPS_EXPECTED))


def _backed_up(site: SiteView) -> list[Overview]:
    if not get_settings().backups:
        return []
    return [item for item in site.databases if not is_cache_only(group_of(item.alias))]


def _describe_overdue(overview: Overview) -> str | None:
    oldest_allowed = wall_time() - BACKUP_AGE_MAX_S
    backup_times: list[float] = []
    if last_backup := overview.status.get("last_backup"):
        if last_backup["time"] >= oldest_allowed:
            return None
        backup_times.append(last_backup["time"])
    events = read_audit_trail(overview.alias)
    backup_times += [event.time for event in events if event.kind == "backup"]
    expected_times = [event.time for event in events if event.kind == BACKUPS_EXPECTED]
    if max(backup_times + expected_times, default=wall_time()) >= oldest_allowed:
        return None
    if not backup_times:
        return f"Database {overview.alias} has never been backed up."
    when = datetime.fromtimestamp(max(backup_times), UTC)
    return f"Database {overview.alias} was last backed up at {when:%Y-%m-%d %H:%M} UTC."
