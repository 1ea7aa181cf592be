"""Applies `--run` and `--newest-files` to a directory of backups."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.ops.backups.paths import database_backup_path
from raftdjango.ops.backups.runs.catalog import Catalog
from raftdjango.ops.backups.runs.grouping import is_same_run
from raftdjango.ops.backups.runs.names import writer_of_run
from raftdjango.ops.backups.runs.record import SIDECAR_SUFFIX
from raftdjango.ops.backups.runs.selection import LATEST, RunSelector
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.ops.backups.runs.catalog import BackupFile
    from raftdjango.ops.backups.runs.record import Record
    from raftdjango.ops.restore.request import Source


class ChosenFiles:
    """The file for each database. Creating an instance may raise `ChoiceRequired`."""

    def __init__(self, source: Source, aliases: Sequence[str]) -> None:
        assert source.file is not None
        self._directory = Path(source.file)
        self._may_mix_runs = source.newest_files
        self._opened: dict[str, Record] = {}
        self.files = _choose(source, aliases)
        if source.run and not self.files:
            raise OperationAborted(
                f"Nothing was changed, because no backups were found in {source.location}. Specify "
                "the directory that contains the backups."
            )

    def name(self, alias: str) -> str:
        """Return the path of a database's file, or its expected path if there are no backups."""
        if file := self.files.get(alias):
            return str(self._directory / file.name)
        return str(database_backup_path(self._directory, alias))

    def check(self, alias: str, record: Record) -> None:
        """Compare the record in an opened file with the basis on which the file was chosen."""
        name = self.name(alias)
        file = self.files.get(alias)
        if file and file.record and not is_same_run(file.record, record):
            raise OperationAborted(
                f"{name} has been replaced with another backup. Delete {name}{SIDECAR_SUFFIX} if "
                "that file exists, and run the command again."
            )
        # Files that were copied to a bucket have no sidecars, so their runs were not known before.
        for other_name, other in self._opened.items():
            if not (self._may_mix_runs or _can_be_combined(record, other)):
                raise OperationAborted(
                    f"{name} and {other_name} are from different backup runs. To restore them "
                    "anyway, specify their directory and --newest-files."
                )
        self._opened[name] = record


def _choose(source: Source, aliases: Sequence[str]) -> dict[str, BackupFile]:
    assert source.file is not None
    if source.storage is None and not os.path.isdir(source.file):  # noqa: PTH112
        return {}
    catalog = Catalog.open(source.file, source.storage)
    try:
        selector = RunSelector(catalog, aliases)
    except OperationAborted:
        # Restoring one directory of a bucket must not need the permission to list files.
        if source.run or not catalog.is_named_run(aliases):
            raise
        return {}
    return _select(selector, source) if selector.runs else {}


def _select(selector: RunSelector, source: Source) -> dict[str, BackupFile]:
    if source.run is None or source.run == LATEST:
        return selector.newest_files() if source.newest_files else selector.newest_run()
    if source.newest_files:
        return selector.newest_files_of(source.run)
    return selector.named_run(source.run)


def _can_be_combined(first: Record, second: Record) -> bool:
    are_loose = all(writer_of_run(record.run.name) == "single" for record in (first, second))
    return are_loose or is_same_run(first, second)
