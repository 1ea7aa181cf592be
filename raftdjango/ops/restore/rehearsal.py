"""Rehearses a restore from the archive, so that a fault shows before the archive is needed."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.applier import open_database, remove_database
from raftdjango.applier.digests import tables_digest, user_tables
from raftdjango.archive import ArchiveError, open_archive
from raftdjango.conf import group_of, replicated_aliases
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups.replay import Replay, back_up_as_of, damage_met, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.local_cluster import own_timeline, wait_for_archive

if TYPE_CHECKING:
    from raftdjango.archive import Archive, Timeline


def rehearse_all() -> dict[str, int]:
    """Rehearse each replicated database, and then raise `OperationAborted` if any has failed."""
    indexes = {}
    failures = []
    for alias in replicated_aliases():
        try:
            indexes[alias] = rehearse(alias, open_archive(group_of(alias)))
        except (ArchiveError, OperationAborted) as error:
            failures.append(
                gettext("The rehearsal for the database %(alias)s has failed: %(error)s")
                % {"alias": alias, "error": error}
            )
    if failures:
        raise OperationAborted("\n".join(failures))
    return indexes


def rehearse(alias: str, archive: Archive) -> int:
    """Run the local steps of `restore --as-of now`, and return the log index that was reached.

    Also replay the entries between the last two base backups, and compare the result with the
    later backup. Raise `OperationAborted` or `ArchiveError` if anything is wrong.
    """
    timeline = own_timeline(alias, archive)
    if timeline is None or not wait_for_archive(alias, timeline):
        raise OperationAborted(
            gettext(
                "The archive lacks entries that this machine has applied. See why: manage.py "
                "raftctl status."
            )
        )
    index = timeline.spans()[-1].last
    with TemporaryDirectory(prefix="raftctl-") as name:
        directory = Path(name)
        base = back_up_as_of(timeline, index, directory / "latest")
        prepare_file(directory / "latest", directory / "prepared", alias, no_progress)
        remove_database(directory / "latest")
        remove_database(directory / "prepared")
        _check_entries_lead_to(timeline, base, directory / "replayed")
    if damage := damage_met(timeline):
        raise OperationAborted(" ".join(damage))
    return index


def _check_entries_lead_to(timeline: Timeline, base: int, path: Path) -> None:
    if base == timeline.bases[0].last:
        return
    replay_to(timeline, base - 1, path)
    if all(usable.last == base for usable in timeline.bases_for(base)):
        return  # A restore created this base backup, so no entries lead to it.
    with closing(Replay(path)) as replay:
        replay.advance(timeline, base)
    replayed = _digests(path)
    remove_database(path)
    timeline.fetch_base(base, path)
    copied = _digests(path)
    if differing := sorted({name for name, _ in replayed.items() ^ copied.items()}):
        raise OperationAborted(
            gettext(
                "The archive's entries up to %(index)s give other rows than its base copy has, in "
                "%(tables)s. Another program than Django may have written to a node's database. "
                "Compare the nodes: manage.py raftctl verify --all."
            )
            % {"index": base, "tables": ", ".join(differing)}
        )


def _digests(path: Path) -> dict[str, bytes]:
    with closing(open_database(path, for_applier=False)) as connection:
        return {name: tables_digest(connection, [name]) for name in user_tables(connection)}
