"""Chooses the backup files to restore.

The default is the newest run. If that run is incomplete, or may not have the data that the operator
wants, nothing is chosen. The error then has a command for each alternative.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import backed_up_aliases
from raftdjango.ops.backups.runs.grouping import group_into_runs
from raftdjango.ops.backups.runs.names import (
    CLUSTER_ID_DIGITS,
    cluster_of_run,
    local_cluster_id,
    now_ms,
    series_of_run,
)
from raftdjango.ops.backups.site_origin import was_created_after
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_databases import excludable_aliases
from raftdjango.ops.text.times import format_time, local_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.ops.backups.runs.catalog import BackupFile, Catalog
    from raftdjango.ops.backups.runs.grouping import Run

LATEST = "latest"
DAYS_AGO = {"today": 0, "yesterday": 1}
FAILED_RUN = "The run may have failed, may still be in progress, or may predate those databases."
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


class RunSelector:
    """Chooses a file for each of `aliases`, or raises `ChoiceRequired`."""

    def __init__(self, catalog: Catalog, aliases: Sequence[str]) -> None:
        self._catalog = catalog
        self._aliases = aliases
        # Excluded databases count too, because their files may be all that a failed run has left.
        files = catalog.files(list(dict.fromkeys([*backed_up_aliases(), *aliases])))
        self.runs = group_into_runs(files)

    def newest_run(self) -> dict[str, BackupFile]:
        """Return the files of the newest run."""
        self._check_single_cluster()
        run = self.runs[-1]
        self._check_complete(run)
        self._check_is_newest(run)
        self._check_site_has_not_restarted(run.files)
        return run.files

    def named_run(self, text: str) -> dict[str, BackupFile]:
        """Return the files of the run that has this name, subdirectory or date."""
        matches = self._matching_runs(text)
        if len(matches) > 1:
            alternatives = self._offer(matches)
            if not alternatives and self._can_combine(matches):
                alternatives.append(Alternative(MIXED_FILES, ["--run", text, "--newest-files"]))
            raise ChoiceRequired(f'Several backup runs match "{text}".', alternatives)
        self._check_complete(matches[0])
        return matches[0].files

    def newest_files_of(self, text: str) -> dict[str, BackupFile]:
        """Return the newest file of each database among the runs of one date."""
        matches = self._matching_runs(text)
        if not self._can_combine(matches):
            raise ChoiceRequired(
                f'The runs that match "{text}" come from several clusters, or do not have a file '
                "for every database.",
                self._offer(matches),
            )
        return _newest_files_in(matches)

    def _matching_runs(self, text: str) -> list[Run]:
        if matches := [run for run in self.runs if _matches(run, text)]:
            return matches
        raise ChoiceRequired(
            f'No backup run matches "{text}". Specify the name of a run, or a date in the form '
            f"2026-12-26. The oldest run is from {_time_of(self.runs[0])}, and the newest from "
            f"{_time_of(self.runs[-1])}.",
            [],
        )

    def _can_combine(self, runs: list[Run]) -> bool:
        return _may_share_cluster(*runs) and _newest_files_in(runs).keys() >= set(self._aliases)

    def newest_files(self) -> dict[str, BackupFile]:
        """Return the newest file of each database, even if the files are from different runs."""
        self._check_single_cluster()
        files = _newest_files_in(self.runs)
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

    def _check_complete(self, run: Run) -> None:
        if missing := run.missing(self._aliases):
            explanation = FAILED_RUN if run.info else UNPAIRED_FILES
            if all(map(run.is_outdated, missing)):
                explanation = OUTDATED_FILES
            raise ChoiceRequired(
                f"The backup run from {_time_of(run)} is incomplete. It has no matching file for "
                f"these databases: {', '.join(missing)}. {explanation}",
                self._alternatives_to(run, missing),
            )

    def _alternatives_to(self, run: Run, missing: list[str]) -> Iterator[Alternative]:
        position = self.runs.index(run)
        earlier = [other for other in self.runs[:position] if _may_share_cluster(other, run)]
        for complete in self._newest_complete(earlier):
            yield Alternative(
                f"To restore the newest complete backup before it, from {_time_of(complete)}, run:",
                ["--run", complete.name],
            )
        if run is self.runs[-1] and self._can_use_newest_files():
            yield Alternative(MIXED_FILES, ["--newest-files"])
        elif all(map(run.is_outdated, missing)):
            yield Alternative(OWN_FILES, ["--run", run.name, "--newest-files"])
        if len(missing) < len(self._aliases):
            yield from _offer_exclusion(missing, ["--run", run.name])

    def _can_use_newest_files(self) -> bool:
        try:
            self.newest_files()
        except ChoiceRequired:
            return False
        return True

    def _check_is_newest(self, run: Run) -> None:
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
        clusters: dict[str, list[Run]] = {}
        for run in self.runs:
            if (series := series_of_run(run.name)) is None:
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

    def _check_site_has_not_restarted(self, chosen: dict[str, BackupFile]) -> None:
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

    def _find_earlier_site(self, file: BackupFile) -> Run | None:
        """Return the last run whose data was not inherited by the database in `file`."""
        runs = [run for run in self.runs if run.files.get(file.alias, file) is not file]
        if not runs:
            return None
        # The integrity of the chosen file is checked later, so unreadable files can be skipped.
        unreadable = suppress(sqlite3.Error, UnicodeDecodeError)
        with unreadable:
            times = self._catalog.migration_times(file)

            def is_earlier_site(run: Run) -> bool:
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
        return bool(file.record) or not self._catalog.is_remote

    def _newest_complete(self, runs: list[Run]) -> list[Run]:
        return [run for run in runs if not run.missing(self._aliases)][-1:]

    def _offer(self, runs: Iterable[Run]) -> list[Alternative]:
        return [
            Alternative(f"To restore the backup from {_time_of(run)}, run:", ["--run", run.name])
            for run in runs
            if not run.missing(self._aliases)
        ]


def _newest_files_in(runs: list[Run]) -> dict[str, BackupFile]:
    files = [file for run in runs for file in run.files.values()]
    return {file.alias: file for file in sorted(files, key=lambda file: file.time_ms)}


def _describe_clusters(clusters: Iterable[list[Run]]) -> str:
    text = (
        "The backups come from several clusters, so they may belong to more than one site. The "
        "name of a run ends with its cluster's id, and the newest runs are "
        f"{', '.join(runs[-1].name for runs in clusters)}."
    )
    if cluster_id := local_cluster_id():
        text += f" This machine's cluster has the id {cluster_id.hex()[:CLUSTER_ID_DIGITS]}."
    return text


def _offer_exclusion(aliases: list[str], arguments: list[str]) -> Iterator[Alternative]:
    if set(aliases) <= set(excludable_aliases()):
        exclusions = [word for alias in aliases for word in ("--exclude", alias)]
        yield Alternative("To restore only the other databases, run:", [*arguments, *exclusions])


def _may_share_cluster(*runs: Run) -> bool:
    clusters = {cluster_of_run(run.name) for run in runs}
    return len(clusters - {""}) <= 1


def _time_of(run: Run) -> str:
    time = format_backup_time(run.time_ms)
    return time if run.is_time_known else f"{time} or earlier"


def _matches(run: Run, text: str) -> bool:
    if text == run.name or any(text == file.subdirectory for file in run.files.values()):
        return True
    if text in DAYS_AGO:
        text = str(local_time(now_ms()).date() - timedelta(days=DAYS_AGO[text]))
    if not _DATE.fullmatch(text):
        return False
    return format_backup_time(run.time_ms).startswith(text.replace("T", " "))
