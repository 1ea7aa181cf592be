"""Applies `--run` and `--newest-files` to a directory of backups."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.ops.backups.catalog import LATEST, Catalog, RunSelector, default_location
from raftdjango.ops.backups.manifest import SUFFIX
from raftdjango.ops.backups.older_layouts import read_record
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import HERE, OWN_TOOLS, command, is_for_console_script, reader
from raftdjango.utils.files.locations import LocationError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.ops.backups.catalog import ChoiceRequired
    from raftdjango.ops.backups.manifest import BackupFile
    from raftdjango.ops.backups.older_layouts import Record
    from raftdjango.ops.restore.request import Source


def with_default_location(source: Source) -> Source:
    """Return the source, with the `BACKUPS` location if it selects a backup but no directory."""
    if source.file is not None or not (source.run or source.newest_files):
        return source
    file, storage = default_location(None, source.storage)
    return replace(source, file=file, storage=storage)


class ChosenFiles:
    """The file for each database. Creating an instance may raise `ChoiceRequired`."""

    def __init__(self, source: Source, aliases: Sequence[str]) -> None:
        assert source.file is not None
        self._directory = Path(source.file)
        self._may_mix_runs = source.newest_files
        self._records: dict[str, Record] = {}
        self.files = _choose(source, aliases)
        if source.run and not self.files:
            raise OperationAborted(
                f"Nothing was changed, because no backups were found in {source.location}. Specify "
                "the directory that contains the backups."
            )

    def name(self, alias: str) -> str:
        """Return the path of a database's file, or its expected path if there are no backups."""
        file = self.files.get(alias)
        return str(self._directory / (file.name if file else alias + SUFFIX))

    def check(self, alias: str, path: Path) -> None:
        """Raise `OperationAborted` unless the local copy of a file belongs to the chosen backup."""
        if file := self.files.get(alias):
            file.check(path)
        # An older backup that was copied to a bucket shows its run only once it is downloaded.
        if self._may_mix_runs or not (record := read_record(path)):
            return
        for other_name, other in self._records.items():
            if record.contradicts(other):
                raise OperationAborted(
                    f"{self.name(alias)} and {other_name} are from different backup runs. To "
                    "restore them anyway, specify their directory and --newest-files."
                )
        self._records[self.name(alias)] = record


def _choose(source: Source, aliases: Sequence[str]) -> Mapping[str, BackupFile]:
    assert source.file is not None
    if source.storage is None and not os.path.isdir(source.file):  # noqa: PTH112
        return {}
    catalog = Catalog.open(source.file, source.storage)
    try:
        selector = RunSelector(catalog, aliases)
    except OperationAborted:
        if source.run or not _is_one_backup(catalog, source.file, aliases):
            raise
        return _files_in_manifest(catalog)
    return selector.select(source.run, may_mix_runs=source.newest_files) if selector.runs else {}


def _is_one_backup(catalog: Catalog, directory: str, aliases: Sequence[str]) -> bool:
    """Return whether this is a backup in a bucket, which needs no permission to list files."""
    if catalog.is_remote and Path(directory).name:
        with suppress(LocationError):
            return all(catalog.has_file(alias + SUFFIX) for alias in aliases)
    return False


def _files_in_manifest(catalog: Catalog) -> Mapping[str, BackupFile]:
    with suppress(LocationError):  # Without that permission, a missing file is an error too.
        for backup in catalog.in_directory("", aliases=(), names=()):
            return backup.files
    return {}


def format_choice(error: ChoiceRequired, subcommand: str, source: Source, *kept: str) -> str:
    """Return the error's message, followed by a command for each alternative.

    `kept` are the operator's other arguments. Omit `--yes`, because the data is different.
    """
    exclusions = [word for alias in source.excluded_aliases for word in ("--exclude", alias)]
    source = with_default_location(source)
    lines = [str(error)]
    for introduction, arguments in error.alternatives:
        lines += [introduction, format_command(subcommand, source, *kept, *exclusions, *arguments)]
    lines += ["To list all backups, run:", format_command("backups", source)]
    return "\n".join(lines)


def format_command(subcommand: str, source: Source, *arguments: str) -> str:
    """Return an indented command line that reads the same directory of backups as `source`."""
    where = str(get_settings().backups)
    is_default = (source.file, source.storage) in {(where, None), (".", where)}
    if is_default and _needs_no_directory(subcommand, arguments):
        return "    " + _site_command(subcommand, source, arguments)
    words = [] if source.storage is not None and source.file == "." else [str(source.file)]
    if source.storage is not None:
        words += ["--storage", source.storage]
    # On a deployed site, only `raftctl` takes a path to be on the machine.
    task = ["raftctl", subcommand] if reader().can_deploy else [subcommand]
    return "    " + command(*task, *words, *arguments, node=HERE)


def _needs_no_directory(subcommand: str, arguments: Sequence[str]) -> bool:
    if subcommand == "backup":
        return True
    restores_site = subcommand == "restore" and bool({"--all", "--missing-rows"} & set(arguments))
    uses_script = reader() is not OWN_TOOLS or is_for_console_script()
    return uses_script and (subcommand == "backups" or restores_site)


def _site_command(subcommand: str, source: Source, arguments: Sequence[str]) -> str:
    settings = get_settings()
    # The other machines may not share a directory.
    node = settings.node_id if source.storage is None and len(settings.nodes) > 1 else None
    words = [word for word in arguments if word != "--all"]
    if subcommand != "backups" and "--run" not in words:
        words += ["--run", LATEST]
    return command(subcommand, *words, node=node)
