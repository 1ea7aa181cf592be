"""Rehearses a restore from the archive, to detect problems before the archive is needed."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raftdjango.applier import open_database, remove_database
from raftdjango.applier.digests import project_tables, tables_digest
from raftdjango.archive import ArchiveError, open_archive
from raftdjango.conf import backed_up_aliases, group_of
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups.replay import Replay, back_up_as_of, describe_skipped_files, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.timelines.local_cluster import own_timeline, wait_for_archive
from raftdjango.wire.advice import gettext

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Timeline


def rehearse_all() -> dict[str, int]:
    """Rehearse a restore of every replicated database. Map each alias to the log index reached.

    If any rehearsal fails, finish the others and then raise `OperationAborted`.
    """
    indexes = {}
    failures = []
    for alias in backed_up_aliases():
        try:
            indexes[alias] = rehearse(alias, open_archive(group_of(alias)))
        except (ArchiveError, OperationAborted) as error:
            failures.append(
                gettext("The restore rehearsal for the database %(alias)s failed: %(error)s")
                % {"alias": alias, "error": error}
            )
    if failures:
        raise OperationAborted("\n".join(failures))
    return indexes


def rehearse(alias: str, archive: Archive) -> int:
    """Run the local steps of `restore --as-of now`, and return the log index that was reached.

    Also replay the entries between the last two base backups, and compare the result with the
    later base backup. Raise `OperationAborted` or `ArchiveError` if any step fails.
    """
    timeline = own_timeline(alias, archive)
    if timeline is None or not wait_for_archive(alias, timeline):
        raise OperationAborted(
            gettext(
                "The archive is missing entries that this machine has applied. To find out why, "
                "run: manage.py raftctl status"
            )
        )
    index = timeline.spans()[-1].last
    with TemporaryDirectory(prefix="raftctl-") as name:
        directory = Path(name)
        base_index = back_up_as_of(timeline, index, directory / "latest")
        prepare_file(directory / "latest", directory / "prepared", alias, no_progress)
        remove_database(directory / "latest")
        remove_database(directory / "prepared")
        _check_replay_matches_base(timeline, base_index, directory / "replayed")
    if errors := describe_skipped_files(timeline):
        raise OperationAborted(" ".join(errors))
    return index


def _check_replay_matches_base(timeline: Timeline, base_index: int, path: Path) -> None:
    """Check that replaying the log up to `base_index` reproduces the base backup at that index."""
    if base_index == timeline.bases[0].last:
        return
    replay_to(timeline, base_index - 1, path)
    if all(usable.last == base_index for usable in timeline.bases_for(base_index)):
        return  # This base backup was created by a restore, so a replay cannot reproduce it.
    with closing(Replay(path)) as replay:
        replay.advance(timeline, base_index)
    replayed_digests = _table_digests(path)
    remove_database(path)
    timeline.fetch_base(base_index, path)
    base_digests = _table_digests(path)
    if tables := sorted({name for name, _ in replayed_digests.items() ^ base_digests.items()}):
        raise OperationAborted(
            gettext(
                "Replaying the archive up to entry %(index)s produced rows that differ from the "
                "base backup in these tables: %(tables)s. A program other than Django may have "
                "written to a node's database. To compare the nodes, run: manage.py raftctl verify "
                "--all"
            )
            % {"index": base_index, "tables": ", ".join(tables)}
        )


def _table_digests(path: Path) -> dict[str, bytes]:
    with closing(open_database(path, for_applier=False)) as connection:
        return {name: tables_digest(connection, [name]) for name in project_tables(connection)}
