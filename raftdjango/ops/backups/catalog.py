"""Finds the backups in a directory or a storage, and chooses the files to restore.

The default is the newest backup. If it is incomplete, or may not have the data that the operator
wants, nothing is chosen, and the error lists the alternatives. A restore never combines the files
of different backups, or takes an old backup, unless it is told to.
"""

from __future__ import annotations

import posixpath
import re
import sqlite3
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import backed_up_aliases, get_settings
from raftdjango.ops.backups import older_layouts
from raftdjango.ops.backups.manifest import (
    DAILY,
    SUFFIX,
    BackupFile,
    cluster_of,
    is_daily,
    local_cluster_id,
    migration_times,
    now_ms,
    read_manifest,
    series_of,
    short_id,
    was_created_after,
    writer_of,
)
from raftdjango.ops.backups.storage import downloaded, find_storage
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.utils.files.locations import (
    DirectoryLocation,
    LocationError,
    is_alias,
    open_location,
)
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from raftdjango.ops.backups.manifest import Backup, BackupLocation

LATEST = "latest"
DAYS_AGO = {"today": 0, "yesterday": 1}
FAILED_RUN = (
    "The run may have failed or may predate those databases, or its files may be unreadable."
)
OUTDATED_FILES = (
    "A retry has backed up some rows again, but not the uploads or shard keys that they refer to."
)
OWN_FILES = "To restore this run anyway, although some uploads or shard keys may be missing, run:"
UNPAIRED_FILES = (
    "These files do not record a run of the whole site, so they had to be paired by their times."
)
MIXED_FILES = (
    "To restore the newest file of each database, although their data may be from different "
    "times, run:"
)
_DATE = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d:\d\d(:\d\d([+-]\d\d:\d\d)?)?)?")


class Catalog:
    """The backups in one directory of a location. Listing them downloads no database."""

    def __init__(self, location: BackupLocation, root: str = "", *, is_storage: bool = False):
        self.location = location
        self.is_remote = not isinstance(location, DirectoryLocation)
        self._root = str(PurePosixPath(root)) if PurePosixPath(root).name else ""
        self._is_storage = is_storage

    @classmethod
    def open(cls, directory: str, storage: str | None) -> Catalog:
        """Return the catalog of a local directory, or of a directory in a storage."""
        if storage is None:
            return cls(DirectoryLocation(Path(directory)))
        remote = find_storage(storage)
        local = open_location(storage)
        location = local if isinstance(local, DirectoryLocation) else remote
        return cls(location, directory, is_storage=True)

    def backups(self, aliases: Collection[str] = (), *, daily_only: bool = False) -> list[Backup]:
        """Return the backups, oldest first. Raise `OperationAborted` if listing fails.

        `aliases` are further databases to look for, such as a cache that is not backed up daily.
        """
        aliases = list(dict.fromkeys([*backed_up_aliases(), *aliases]))
        try:
            found = list(self._find(aliases, daily_only=daily_only))
        except LocationError as error:
            raise OperationAborted(f"The backups could not be listed. {error}") from None
        by_name = {backup.name: backup for backup in sorted(found, key=_rank_among_copies)}
        return sorted(by_name.values(), key=lambda backup: (backup.time_ms, backup.name))

    def _find(self, aliases: list[str], *, daily_only: bool) -> Iterator[Backup]:
        subdirectories, names = self.location.list(self._root)
        root = older_layouts.Directory(self.location, self._root, "", names)
        yield from root.dated_backups(aliases, daily_only=daily_only)
        if not daily_only:
            yield from self.in_directory("", aliases, names)
        for name in filter(is_daily if daily_only else self._may_have_backup, subdirectories):
            yield from self.in_directory(name, aliases, self._list_files(name))

    def _may_have_backup(self, subdirectory: str) -> bool:
        # On the local disk, a subdirectory with another name may belong to anything.
        if self._is_storage:
            return subdirectory != "lost+found"
        return series_of(subdirectory) is not None

    def _list_files(self, subdirectory: str) -> list[str]:
        try:
            return self.location.list(posixpath.join(self._root, subdirectory))[1]
        except LocationError:
            if self.is_remote or writer_of(subdirectory) != DAILY:
                raise
            return []  # Another user has made this backup, so `read_manifest()` cannot read it.

    def in_directory(
        self, subdirectory: str, aliases: Collection[str], names: Collection[str]
    ) -> list[Backup]:
        """Return the backups that the files named `ALIAS.sqlite3` in a directory belong to."""
        if backup := read_manifest(self.location, self._root, subdirectory):
            # A new file may be missing from a listing for a while.
            files = {
                alias: file
                for alias, file in backup.files.items()
                if alias + SUFFIX in names or self.has_file(file.name)
            }
            return [replace(backup, files=files)]
        if writer_of(subdirectory) == DAILY:
            return []
        directory = older_layouts.Directory(self.location, self._root, subdirectory, names)
        return directory.plain_backups(aliases)

    def has_file(self, name: str) -> bool:
        """Return whether a file exists. This does not need the permission to list files."""
        return self.location.exists(posixpath.join(self._root, name))

    def migration_times(self, file: BackupFile) -> list[str] | None:
        """Return a file's migration times. This downloads a remote file that nothing describes."""
        if file.is_described:
            return file.migrations
        name = posixpath.join(self._root, file.name)
        if isinstance(self.location, DirectoryLocation):
            return migration_times(self.location.root / name)
        with downloaded(self.location, name, no_progress) as path:
            return migration_times(path)


def _rank_among_copies(backup: Backup) -> tuple[int, bool]:
    """Prefer the fullest copy of a backup, and then a copy that was renamed to be restored."""
    is_renamed = all(file.name == alias + SUFFIX for alias, file in backup.files.items())
    return len(backup.files), is_renamed


def default_location(directory: str | None, storage: str | None) -> tuple[str, str | None]:
    """Return the arguments of `Catalog.open()`, which default to the `BACKUPS` setting."""
    if directory is not None or storage is not None:
        return "." if directory is None else directory, storage
    where = get_settings().backups
    if not where:
        raise UsageError(
            "Specify the directory of the backups or --storage, because RAFTDJANGO['BACKUPS'] is "
            "not set."
        )
    return (".", str(where)) if is_alias(where) else (str(where), None)


def describe_file(path: Path) -> BackupFile | None:
    """Return what a local file's own record or its directory's manifest says about it."""
    if record := older_layouts.read_record(path):
        cluster = cluster_of(record.run)
        return BackupFile(alias="", name=path.name, time_ms=record.time_ms, cluster=cluster)
    backup = read_manifest(DirectoryLocation(path.parent), "", "")
    for file in backup.files.values() if backup else ():
        if file.name == path.name:
            with suppress(OperationAborted):
                file.check(path)
                return file
    return None


def check_directory(directory: Path, aliases: Collection[str]) -> None:
    """Raise `OperationAborted` unless a local directory's files are one backup, and are intact."""
    names = [path.name for path in directory.iterdir()]
    backups = Catalog(DirectoryLocation(directory)).in_directory("", aliases, names)
    files = {alias: file for backup in backups for alias, file in backup.files.items()}
    is_unlisted = any(alias + SUFFIX in names and alias not in files for alias in aliases)
    if len(backups) > 1 or is_unlisted or older_layouts.MARKER in names:
        raise OperationAborted(
            f"Nothing was changed, because some of the files in {directory} may be left over from "
            "an earlier backup. Use another backup, or add --newest-files to use them anyway."
        )
    for alias in files.keys() & set(aliases):
        files[alias].check(directory / files[alias].name)


# -- Choosing the files to restore ----------------------------------------------------------------


class Alternative(NamedTuple):
    """Something that the operator can restore instead."""

    introduction: str
    arguments: Sequence[str]


class ChoiceRequired(OperationAborted):
    """Raised when the operator has to choose among the backups."""

    def __init__(self, reason: str, alternatives: Iterable[Alternative]) -> None:
        super().__init__(f"Nothing was changed. {reason}")
        self.alternatives = list(alternatives)


def format_backup_time(time_ms: int) -> str:
    """Format a time in whole seconds, as `--run` accepts it."""
    return format_time(time_ms - time_ms % 1000)


def format_backup(name: str, time_ms: int, *, is_known: bool) -> str:
    """Say how old the backup is that a command has selected."""
    name = escape_unprintable(name)
    age = format_backup_age(time_ms, is_known=is_known)
    if not is_known:
        return f"{name} does not record its time. Based on its last modification, it is {age} old."
    return f"{name} is a backup as of {format_backup_time(time_ms)}, and is {age} old."


def format_backup_age(time_ms: int, *, is_known: bool) -> str:
    """Format the age of a backup, such as "3 h 5 min" or "at least 2 d 1 h"."""
    age = format_duration((now_ms() - time_ms) / 1000)
    return age if is_known else f"at least {age}"


class RunSelector:
    """Chooses a file for each of `aliases`, or raises `ChoiceRequired`."""

    def __init__(self, catalog: Catalog, aliases: Sequence[str]) -> None:
        self._catalog = catalog
        self._aliases = aliases
        self.runs = catalog.backups(aliases)

    def select(self, text: str | None, *, may_mix_runs: bool) -> Mapping[str, BackupFile]:
        """Apply the values of `--run` and `--newest-files`."""
        if text is None or text == LATEST:
            return self._newest_files() if may_mix_runs else self._newest_run()
        return self._newest_files_of(text) if may_mix_runs else self._named_run(text)

    def _newest_run(self) -> Mapping[str, BackupFile]:
        """Return the files of the newest run."""
        self._check_single_cluster()
        run = self.runs[-1]
        self._check_complete(run)
        self._check_is_newest(run)
        self._check_site_has_not_restarted(run.files)
        return run.files

    def _named_run(self, text: str) -> Mapping[str, BackupFile]:
        """Return the files of the run that has this name, subdirectory or date."""
        matches = self._matching_runs(text)
        if len(matches) > 1:
            alternatives = self._offer(matches)
            if not alternatives and self._can_combine(matches):
                alternatives.append(Alternative(MIXED_FILES, ["--run", text, "--newest-files"]))
            raise ChoiceRequired(f'Several backup runs match "{text}".', alternatives)
        self._check_complete(matches[0])
        return matches[0].files

    def _newest_files_of(self, text: str) -> Mapping[str, BackupFile]:
        """Return the newest file of each database among the runs of one date."""
        matches = self._matching_runs(text)
        if not self._can_combine(matches):
            raise ChoiceRequired(
                f'The runs that match "{text}" come from several clusters, or do not have a file '
                "for every database.",
                self._offer(matches),
            )
        return newest_files_in(matches)

    def _matching_runs(self, text: str) -> list[Backup]:
        if matches := [run for run in self.runs if _matches(run, text)]:
            return matches
        raise ChoiceRequired(
            f'No backup run matches "{text}". Specify the name of a run, or a date in the form '
            f"2026-12-26. The oldest run is from {_time_of(self.runs[0])}, and the newest from "
            f"{_time_of(self.runs[-1])}.",
            [],
        )

    def _can_combine(self, runs: list[Backup]) -> bool:
        return _may_share_cluster(*runs) and newest_files_in(runs).keys() >= set(self._aliases)

    def _newest_files(self) -> Mapping[str, BackupFile]:
        """Return the newest file of each database, even if the files are from different runs."""
        self._check_single_cluster()
        files = newest_files_in(self.runs)
        if missing := [alias for alias in self._aliases if alias not in files]:
            raise ChoiceRequired(
                f"There is no backup of these databases: {', '.join(missing)}.",
                _offer_exclusion(missing, ["--newest-files"]),
            )
        for run in self.runs:
            if any(run.files.get(alias) is files[alias] for alias in self._aliases):
                self._check_is_newest(run)
        self._check_site_has_not_restarted(files)
        return files

    def _check_complete(self, run: Backup) -> None:
        if missing := run.missing(self._aliases):
            explanation = UNPAIRED_FILES if _is_loose(run) else FAILED_RUN
            if set(missing) <= set(run.outdated):
                explanation = OUTDATED_FILES
            raise ChoiceRequired(
                f"The backup run from {_time_of(run)} is incomplete. It has no matching file for "
                f"these databases: {', '.join(missing)}. {explanation}",
                self._alternatives_to(run, missing),
            )

    def _alternatives_to(self, run: Backup, missing: list[str]) -> Iterator[Alternative]:
        position = self.runs.index(run)
        earlier = [other for other in self.runs[:position] if _may_share_cluster(other, run)]
        for complete in self._newest_complete(earlier):
            yield Alternative(
                f"To restore the newest complete backup before it, from {_time_of(complete)}, run:",
                ["--run", complete.name],
            )
        if run is self.runs[-1] and self._can_use_newest_files():
            yield Alternative(MIXED_FILES, ["--newest-files"])
        elif set(missing) <= set(run.outdated):
            yield Alternative(OWN_FILES, ["--run", run.name, "--newest-files"])
        if len(missing) < len(self._aliases):
            yield from _offer_exclusion(missing, ["--run", run.name])

    def _can_use_newest_files(self) -> bool:
        try:
            self._newest_files()
        except ChoiceRequired:
            return False
        return True

    def _check_is_newest(self, run: Backup) -> None:
        if run.is_time_known:
            return
        earlier = self.runs[: self.runs.index(run)]
        if rivals := [other for other in earlier if other.files.keys() & run.files.keys()]:
            raise ChoiceRequired(
                f"The newest backup cannot be determined, because {run.name} does not record its "
                "time. It was modified recently, but it may be a copy of an older backup.",
                self._offer([*self._newest_complete(rivals), run]),
            )

    def _check_single_cluster(self) -> None:
        # The newest backup may come from a staging site. Nothing in the files distinguishes a
        # staging site from a site that was restored onto new machines.
        clusters: dict[str, list[Backup]] = {}
        for run in self.runs:
            if (series := series_of(run.name)) is None:
                continue
            writer, _, cluster = series.partition("-")
            # Up to release 0.5, the task's backups had no id. Its later series continues them.
            predecessors = clusters.pop("", []) if writer == "task" else []
            clusters.setdefault(cluster, []).extend([*predecessors, run])
        if len(clusters) > 1:
            raise ChoiceRequired(
                _describe_clusters(clusters.values()),
                self._offer(
                    run for runs in clusters.values() for run in self._newest_complete(runs)
                ),
            )

    def _check_site_has_not_restarted(self, chosen: Mapping[str, BackupFile]) -> None:
        """Stop if the chosen files come from a site that started empty after an earlier backup."""
        for alias in self._aliases:
            if run := self._find_earlier_site(chosen[alias]):
                earlier = self.runs[: self.runs.index(run) + 1]
                runs = self._newest_complete(earlier) + self._newest_complete(self.runs)
                raise ChoiceRequired(
                    f"The newest backup, {chosen[alias].name}, comes from a site that started "
                    f"without the data in {run.files[alias].name}.",
                    self._offer(dict.fromkeys(runs)),
                )

    def _find_earlier_site(self, file: BackupFile) -> Backup | None:
        """Return the last run whose data was not inherited by the database in `file`."""
        runs = [run for run in self.runs if run.files.get(file.alias, file) is not file]
        if not runs:
            return None
        # The integrity of the chosen file is checked later, so unreadable files can be skipped.
        unreadable = suppress(sqlite3.Error, UnicodeDecodeError)
        with unreadable:
            times = self._catalog.migration_times(file)

            def is_earlier_site(run: Backup) -> bool:
                with unreadable:
                    earlier_times = self._catalog.migration_times(run.files[file.alias])
                    return was_created_after(times, earlier_times)
                return False

            # A bucket's files from earlier releases must be downloaded, so try only the oldest.
            samples = [run for run in runs if self._is_cheap_to_read(run.files[file.alias])]
            if any(map(is_earlier_site, [*samples, runs[0]])):
                return next(filter(is_earlier_site, reversed(runs)))
        return None

    def _is_cheap_to_read(self, file: BackupFile) -> bool:
        return file.is_described or not self._catalog.is_remote

    def _newest_complete(self, runs: list[Backup]) -> list[Backup]:
        return [run for run in runs if not run.missing(self._aliases)][-1:]

    def _offer(self, runs: Iterable[Backup]) -> list[Alternative]:
        return [
            Alternative(f"To restore the backup from {_time_of(run)}, run:", ["--run", run.name])
            for run in runs
            if not run.missing(self._aliases)
        ]


def _is_loose(run: Backup) -> bool:
    return run.databases is None and not run.has_manifest


def newest_files_in(runs: Iterable[Backup]) -> dict[str, BackupFile]:
    """Return the newest file of each database."""
    files = [file for run in runs for file in run.files.values()]
    return {file.alias: file for file in sorted(files, key=lambda file: file.time_ms)}


def _describe_clusters(clusters: Iterable[list[Backup]]) -> str:
    text = (
        "The backups come from several clusters, so they may belong to more than one site. The "
        "name of a run ends with its cluster's id, and the newest runs are "
        f"{', '.join(runs[-1].name for runs in clusters)}."
    )
    if cluster_id := local_cluster_id():
        text += f" This machine's cluster has the id {short_id(cluster_id)}."
    return text


def _offer_exclusion(aliases: list[str], arguments: list[str]) -> Iterator[Alternative]:
    # This imports the models, and a catalog is also read before Django has been set up.
    from raftdjango.ops.site_databases import excludable_aliases

    if set(aliases) <= set(excludable_aliases()):
        exclusions = [word for alias in aliases for word in ("--exclude", alias)]
        yield Alternative("To restore only the other databases, run:", [*arguments, *exclusions])


def _may_share_cluster(*runs: Backup) -> bool:
    clusters = {run.cluster for run in runs}
    return len(clusters - {""}) <= 1


def _time_of(run: Backup) -> str:
    time = format_backup_time(run.time_ms)
    return time if run.is_time_known else f"{time} or earlier"


def _matches(run: Backup, text: str) -> bool:
    if text in {run.name, run.directory}:
        return True
    if text in DAYS_AGO:
        text = str(local_time(now_ms()).date() - timedelta(days=DAYS_AGO[text]))
    if not _DATE.fullmatch(text):
        return False
    return format_backup_time(run.time_ms).startswith(text.replace("T", " "))
