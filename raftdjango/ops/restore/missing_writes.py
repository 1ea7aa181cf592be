"""Resolve the problem `missing_writes`, after a restore or because the operator dismisses it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import backed_up_aliases, get_settings, group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.missing_writes import Records, pass_on
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.timelines.local_cluster import archive_status, cluster_state
from raftdjango.utils.advice import command
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.archive.missing_writes import Finding
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.source import Origin

WITHDRAWAL_TIMEOUT_S = 20.0
"""How long to wait until every member has noticed that a finding is resolved."""
RECORD_TIMEOUT_S = 60.0
"""How long to wait until a finding that the status reports has been recorded in the archive."""


class _Dismissal(NamedTuple):
    alias: str
    timeline: Timeline
    findings: list[Finding]


def dismiss(names: str, dialog: Dialog, *, dry_run: bool) -> list[Finding]:
    """Stop reporting the writes of some timelines, and return the dismissed findings.

    `names` has the names of the timelines, separated by commas.
    """
    dismissals = [_plan_dismissal(name, dialog) for name in dict.fromkeys(names.split(","))]
    dismissals = [dismissal for dismissal in dismissals if dismissal.findings]
    if dismissals and not dry_run:
        dialog.confirm("Stop reporting these writes? They remain in the archive.")
        for dismissal in dismissals:
            _record_dismissal(*dismissal)
        for alias, timeline, _ in dismissals:
            _await_withdrawal(alias, timeline.name)
            dialog.say(f"The writes of timeline {timeline.name} have been dismissed.")
    return [finding for dismissal in dismissals for finding in dismissal.findings]


def _plan_dismissal(name: str, dialog: Dialog) -> _Dismissal:
    alias, timeline = _find_timeline(name)
    records = _await_records(alias, timeline)
    if not records.findings:
        raise OperationAborted(
            f"Nothing was changed, because the archive records no missing writes for timeline "
            f"{name}. If the status has only just reported them, try again in a minute."
        )
    findings = _open_findings(alias, records)
    if findings:
        dialog.say(max(findings, key=lambda finding: finding.write_count).describe())
    else:
        dialog.say(f"The writes of timeline {name} have already been restored or dismissed.")
    return _Dismissal(alias, timeline, findings)


def _record_dismissal(alias: str, timeline: Timeline, findings: list[Finding]) -> None:
    # A clone may have extended the timeline since the finding was recorded.
    timeline.refresh()
    last = max([*(finding.last for finding in findings), *(s.last for s in timeline.segments)])
    Records(timeline).resolve(min(finding.first for finding in findings), last)
    text = f"The missing writes of timeline {timeline.name} were dismissed."
    record_event(alias, "restore", text)


def resolve_restored(alias: str, origin: Origin | None, dialog: Dialog, *, wait: bool) -> None:
    """Resolve the findings whose writes a full restore has brought back, and keep the others."""
    if origin is None or not origin.timeline or not get_settings().archive:
        return
    try:
        if (state := cluster_state(alias)) and state.cluster_id:
            pass_on(open_archive(group_of(alias)), origin.timeline, state.cluster_id)
        has_resolved = _resolve_up_to(alias, origin.timeline, origin.log_index)
    except ArchiveError as error:
        dialog.warn(
            f"The restore has succeeded, but it could not be recorded in the archive. {error} If "
            f"the status reports missing writes in timeline {origin.timeline}, don't restore them "
            f"again. Run this command instead: {command('restore', '--dismiss', origin.timeline)}"
        )
        return
    if has_resolved and wait:
        _await_withdrawal(alias, origin.timeline)


def _resolve_up_to(alias: str, name: str, index: int) -> bool:
    """Resolve a timeline's findings that end by `index`, and return whether there were any."""
    records = _await_records(alias, open_archive(group_of(alias)).timeline(name))
    findings = _open_findings(alias, records) if records.findings else []
    starts = [finding.first for finding in findings if finding.last <= index]
    if starts:
        records.resolve(min(starts), index)
    return bool(starts)


def _find_timeline(name: str) -> tuple[str, Timeline]:
    for alias in backed_up_aliases():
        archive = open_archive(group_of(alias))
        if name in archive.timeline_names():
            return alias, archive.timeline(name)
    raise OperationAborted(
        f"Nothing was changed, because the archive has no timeline {name!r}. Copy the command "
        "from the site's status."
    )


def _open_findings(alias: str, records: Records) -> list[Finding]:
    """Return this cluster's open findings, as opposed to those of a clone."""
    status = archive_status(alias)
    findings = records.open_findings(status["timeline"] if status else None)
    # A new cluster has no timeline yet, and must not resolve the findings of an old disk's fork.
    state = cluster_state(alias)
    origin = state.cluster_id[-ORIGIN_BYTES:].hex() if state and state.cluster_id else ""
    return [finding for finding in findings if f"{origin}-" in finding.missing_from]


def _await_records(alias: str, timeline: Timeline) -> Records:
    """Return a timeline's records once they include any finding that the status reports.

    A node reports a finding at once, but records it only after its new timeline has a segment.
    """
    records = Records(timeline)
    if not records.is_watched or not _is_abandoned(alias, timeline):
        return records
    with suppress(Unreachable):
        for _ in polling(RECORD_TIMEOUT_S):
            if _open_findings(alias, records) or not _is_reported(alias, timeline.name):
                break
            records = Records(timeline)
    return records


def _is_abandoned(alias: str, timeline: Timeline) -> bool:
    """Return whether a timeline is related to the running cluster, but is not its current one."""
    # A cluster that a restore has just created is unrelated, and may have no raftnode to ask.
    state = cluster_state(alias)
    if state is None or not (state.cluster_id or b"").endswith(timeline.cluster_id[-ORIGIN_BYTES:]):
        return False
    status = archive_status(alias)
    return status is not None and status["timeline"] != timeline.name


def _await_withdrawal(alias: str, name: str) -> None:
    """Wait briefly, so that the next status does not advise what the operator has just done."""
    with suppress(Unreachable):
        for _ in polling(WITHDRAWAL_TIMEOUT_S):
            if not _is_reported(alias, name):
                return


def _is_reported(alias: str, name: str) -> bool:
    """Return whether any member reports missing writes in the named timeline."""
    members = get_status(alias, timeout_s=WITHDRAWAL_TIMEOUT_S)["members"]
    return any(
        problem["code"] == ProblemKind.MISSING_WRITES.code and f"{name} " in problem["text"]
        for member in members
        for problem in member["problems"]
    )
