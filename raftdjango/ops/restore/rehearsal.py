"""Rehearses a restore from the archive, to detect problems before the archive is needed.

A rehearsal rebuilds the latest restore point from the newest base backup. If that base backup is
new since the previous rehearsal, it is also compared with a replay from its predecessor. A
rehearsal therefore downloads one or two copies of the database.

The result is recorded in the audit trail. A failure makes the cluster degraded, and makes the
archiver take a new base backup. Nobody can repair the log that precedes that base backup, so the
rehearsal after a failure omits the comparison. A rehearsal that could not start or was killed says
nothing about the archive's files, so it neither causes a base backup nor cancels the comparison.
"""

from __future__ import annotations

from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.conf import backed_up_aliases, database_path, get_settings, group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.node.applier import open_database, remove_database
from raftdjango.node.applier.digests import project_tables, tables_digest
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.node.status.audit_trail.files import submit_event
from raftdjango.node.status.audit_trail.rehearsals import (
    Rehearsal,
    last_completed_rehearsal,
    last_rehearsal,
)
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.replay import Replay, describe_skipped_files, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.timelines.local_cluster import own_timeline, wait_for_archive
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.space import describe_shortage

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.formats.archive import Timeline


def rehearse_all() -> dict[str, int]:
    """Rehearse a restore of every replicated database. Map each alias to the log index reached.

    If any rehearsal fails, finish the others and then raise `OperationAborted`.
    """
    indexes = {}
    failures = []
    for alias in backed_up_aliases():
        try:
            indexes[alias] = rehearse(alias, prepare(alias))
        except OperationAborted as error:
            failures.append(str(error))
    if failures:
        raise OperationAborted("\n".join(failures))
    return indexes


def prepare(alias: str) -> Timeline:
    """Run the checks that need no base backup, and return the timeline for `rehearse()`.

    If a check fails, record the failure and raise `OperationAborted`.
    """
    with _recording_failure(alias):
        timeline = own_timeline(alias, open_archive(group_of(alias)))
        if timeline is None or not wait_for_archive(alias, timeline):
            raise OperationAborted(
                gettext(
                    "The archive is missing entries that this machine has applied. To find out "
                    "why, %(advice)s."
                )
                % {"advice": instruction("status")}
            )
        _check_space(alias)
        return timeline


def rehearse(alias: str, timeline: Timeline) -> int:
    """Run the local steps of `restore --as-of now`, and return the log index that was reached.

    Record the result, and raise `OperationAborted` if any step fails.
    """
    index = timeline.spans()[-1].last
    base_index = timeline.bases[-1].last
    with _recording_failure(alias, timeline.name, base_index), scratch_directory() as directory:
        path = directory / "replayed"
        replay_to(timeline, base_index, path)
        _check_nothing_was_skipped(timeline)
        base_digests = _table_digests(path) if _needs_comparison(alias, timeline) else None
        with closing(Replay(path)) as replay:
            replay.advance(timeline, index)
        prepare_file(path, directory / "prepared", alias, no_progress)
        remove_database(path)
        remove_database(directory / "prepared")
        if base_digests is not None:
            _check_replay_matches_base(timeline, base_index, base_digests, path)
        _check_nothing_was_skipped(timeline)
    text = describe_success(alias, index)
    node = get_settings().node_id
    result = Rehearsal(node, text, has_failed=False, timeline=timeline.name, base_index=base_index)
    _record(alias, result)
    return index


def describe_success(alias: str, index: int) -> str:
    """Return the message for a rehearsal that has reached the given log index."""
    return f"The restore rehearsal for the database {alias} succeeded at log index {index:,}."


def record_unfinished(alias: str, node: str) -> str:
    """Record a failure for a rehearsal on `node` that left no result, and return the message."""
    text = (
        f"The restore rehearsal for the database {alias} did not finish on {node}. It may have run "
        "out of memory or time, or the machine may have restarted."
    )
    _record(alias, Rehearsal(node, text, has_failed=True))
    return text


@contextmanager
def _recording_failure(alias: str, timeline: str = "", base_index: int = 0) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # An unexpected error would make a real restore fail too.
        reason = str(error) if isinstance(error, ArchiveError | OperationAborted) else f"{error!r}."
        text = f"The restore rehearsal for the database {alias} failed: {reason}"
        node = get_settings().node_id
        result = Rehearsal(node, text, has_failed=True, timeline=timeline, base_index=base_index)
        _record(alias, result)
        raise OperationAborted(text) from error


def _record(alias: str, result: Rehearsal) -> None:
    settings = get_settings()
    if is_replica(settings.data_dir):  # Only members store the audit trail.
        return
    event = result.to_event(previous=last_rehearsal(read_audit_trail(alias)))
    with suppress(OSError):  # The raftnode itself reports a full disk.
        submit_event(settings.group_dir(group_of(alias)), event)


def _check_space(alias: str) -> None:
    """Raise `OperationAborted` if the temporary files would leave too little space for writes."""
    size = 2 * database_path(alias).stat().st_size + LOG_RETAINED_BYTES_MAX
    with scratch_directory() as directory:
        if reason := describe_shortage([directory], size, fraction=1):
            raise OperationAborted(f"The rehearsal needs {size >> 20:,} MiB of space. {reason}")


def _check_nothing_was_skipped(timeline: Timeline) -> None:
    if errors := describe_skipped_files(timeline):
        raise OperationAborted(" ".join(errors))


def _needs_comparison(alias: str, timeline: Timeline) -> bool:
    base_index = timeline.bases[-1].last
    if not timeline.bases_for(base_index - 1):
        return False  # This base backup is the first, or the archive resumed with it after a gap.
    previous = last_completed_rehearsal(read_audit_trail(alias))
    return previous is None or (not previous.has_failed and previous.base_index != base_index)


def _check_replay_matches_base(
    timeline: Timeline, base_index: int, base_digests: dict[str, bytes], path: Path
) -> None:
    """Check that replaying the log up to `base_index` reproduces the base backup at that index."""
    replay_to(timeline, base_index - 1, path)
    if all(usable.last == base_index for usable in timeline.bases_for(base_index)):
        return  # This base backup was created by a restore, so a replay cannot reproduce it.
    with closing(Replay(path)) as replay:
        replay.advance(timeline, base_index)
    replayed_digests = _table_digests(path)
    if tables := sorted({name for name, _ in replayed_digests.items() ^ base_digests.items()}):
        raise OperationAborted(
            gettext(
                "Replaying the archive up to entry %(index)s produced rows that differ from the "
                "base backup in these tables: %(tables)s. A program other than Django may have "
                "written to a node's database. To compare the nodes, %(advice)s."
            )
            % {
                "index": base_index,
                "tables": ", ".join(tables),
                "advice": instruction("verify", "--all"),
            }
        )


def _table_digests(path: Path) -> dict[str, bytes]:
    with closing(open_database(path, for_applier=False)) as connection:
        return {name: tables_digest(connection, [name]) for name in project_tables(connection)}
