"""Groups backup files into runs.

Most files record their run. The others are *loose*: an earlier release or a backup of one database
has written them, or somebody has edited them. Loose files are paired by their names and times. If
that is ambiguous, each of them forms an incomplete run, at which a restore stops.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases
from raftdjango.ops.backups.order import prerequisites
from raftdjango.ops.backups.runs.names import series_of_run, time_of_run, writer_of_run
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

    from raftdjango.ops.backups.runs.catalog import BackupFile
    from raftdjango.ops.backups.runs.record import Record, RunInfo

    Files = list[BackupFile]

SAME_TIME_MS = 10 * 60 * 1000
"""Times from different machines that are this close count as simultaneous."""
PAIRING_MS = 6 * 3600 * 1000
"""Loose files that are further apart than this do not belong to the same run."""


@dataclass(eq=False)
class Run:
    """The files of one run that still exist."""

    name: str
    info: RunInfo | None = None
    """What the files record about the run, or None if they are all loose."""
    files: dict[str, BackupFile] = field(default_factory=dict)

    def add(self, file: BackupFile) -> None:
        """Add a file, unless the run has a newer file for that database."""
        if file.time_ms >= self.files.get(file.alias, file).time_ms:
            self.files[file.alias] = file

    @property
    def time_ms(self) -> int:
        """When the run started, or for a backup from the archive, its restore point."""
        if self.info:
            return max(file.record.run.time_ms for file in self.files.values() if file.record)
        return min(file.time_ms for file in self.files.values())

    @property
    def is_time_known(self) -> bool:
        """Whether `time_ms` is reliable. If it is not, the run may be much older."""
        return bool(self.info) or all(file.is_time_known for file in self.files.values())

    @property
    def is_daily(self) -> bool:
        """Whether `autobackup` or the Celery task of releases before 0.10 has made this run."""
        return series_of_run(self.name) == "" or writer_of_run(self.name) in {"cluster", "task"}

    def missing(self, aliases: Sequence[str]) -> list[str]:
        """Return those of the databases for which this run has no usable file."""
        return [alias for alias in aliases if alias not in self.files or self.is_outdated(alias)]

    def is_outdated(self, alias: str) -> bool:
        """Return whether a retry has saved rows, but not their uploads or keys in this database."""
        if alias not in self.files or not self.is_daily:
            return False
        rows = [self.files[other] for other in prerequisites(alias) if other in self.files]
        return any(
            file.is_time_known
            and file.time_ms > self.files[alias].time_ms
            and not _always_follows(file, alias)
            for file in rows
        )


def _always_follows(file: BackupFile, alias: str) -> bool:
    """Return whether the file's writer made it after the backup of `alias` even without a retry.

    Up to release 0.7, the uploads were backed up in the order of `DATABASES`. If that made a run
    incomplete, a site with shards could be left without any complete run from those releases.
    """
    order = file.record.run.databases if file.record else backed_up_aliases()
    if alias == KEYS_ALIAS or alias not in order:
        return False
    return file.alias in order[order.index(alias) :]


def is_same_run(first: Record, second: Record) -> bool:
    """Return whether two files were written together.

    If cron starts `backup --all` on every machine, each file comes from whichever machine won.
    """
    if first.run.name == second.run.name:
        return True
    return (
        first.node != second.node
        and series_of_run(first.run.name) == series_of_run(second.run.name)
        and abs(time_of_run(first.run.name) - time_of_run(second.run.name)) <= SAME_TIME_MS
    )


def group_into_runs(files: Files) -> list[Run]:
    """Return the runs to which the files belong, oldest first."""
    groups = list(_group_dated_files([file for file in files if file.has_dated_name]))
    plain_files = [file for file in files if not file.has_dated_name]
    for directory in _split(plain_files, lambda file: file.subdirectory):
        groups += _group_directory(directory)
    runs: dict[str, Run] = {}
    for group in groups:
        run = _create_run(group)
        runs[run.name] = max(runs.get(run.name, run), run, key=_rank_among_copies)
    return sorted(runs.values(), key=lambda run: (run.time_ms, run.name))


def _rank_among_copies(run: Run) -> tuple[int, bool]:
    """Prefer the fullest copy of a run, and then a copy that somebody has renamed to restore it."""
    is_renamed = not any(file.run_in_name or file.subdirectory for file in run.files.values())
    return len(run.files), is_renamed


def _create_run(files: Files) -> Run:
    """Create a run from a group of files. A file with a record, if any, must come first."""
    first = files[0]
    if first.record:
        run = Run(first.record.run.name, None if _is_loose(first) else first.record.run)
    else:
        run = Run(first.run_in_name or first.name)
    for file in files:
        run.add(file)
    return run


def _is_loose(file: BackupFile) -> bool:
    return file.record is None or writer_of_run(file.record.run.name) == "single"


def _split(files: Iterable[BackupFile], key: Callable[[BackupFile], Hashable]) -> list[Files]:
    groups = defaultdict(list)
    for file in files:
        groups[key(file)].append(file)
    return list(groups.values())


# -- Files named ALIAS.sqlite3 --------------------------------------------------------------------


def _group_directory(files: Files) -> list[Files]:
    groups: list[Files] = []
    loose = []
    for file in sorted(files, key=_is_loose):
        if group := next((group for group in groups if _belongs_with(file, group[0])), None):
            group.append(file)
        elif _is_loose(file):
            loose.append(file)
        else:
            groups.append([file])
    if loose and _can_be_paired(loose):
        return [*groups, loose]
    return groups + [[file] for file in loose]


def _belongs_with(file: BackupFile, recorded: BackupFile) -> bool:
    assert recorded.record
    run = recorded.record.run
    if file.may_be_left_over:
        return file.record is not None and file.record.run.name == run.name
    if file.record:
        return is_same_run(file.record, recorded.record)
    # A file may lose its record when it is edited, for example to anonymize it for staging.
    return -SAME_TIME_MS <= file.time_ms - run.time_ms <= PAIRING_MS


def _can_be_paired(files: Files) -> bool:
    times = [file.time_ms for file in files]
    known_times = [file.time_ms for file in files if file.is_time_known]
    return not files[0].may_be_left_over and max(known_times or times) - min(times) <= PAIRING_MS


# -- Files named GROUP-RUN.sqlite3 ----------------------------------------------------------------


def _group_dated_files(files: Files) -> Iterator[Files]:
    loose = []
    for group in _split(sorted(files, key=_is_loose), _claimed_run):
        if _is_loose(group[0]):
            loose += group
        else:
            yield group
    for series in _split(loose, lambda file: series_of_run(file.run_in_name)):
        for burst in _bursts(series):
            yield from _pair_burst(burst)


def _claimed_run(file: BackupFile) -> str:
    return file.record.run.name if file.record else file.run_in_name


def _position(file: BackupFile) -> tuple[bool, int]:
    """Return the sort key for the order in which releases before 0.8 back up the databases."""
    aliases = [*backed_up_aliases(), file.alias]
    return file.alias == KEYS_ALIAS, aliases.index(file.alias)


def _bursts(files: Files) -> list[Files]:
    """Sort the files by time, and split them at each pause that is too long for one run."""
    bursts: list[Files] = []
    for file in sorted(files, key=lambda file: (file.time_ms, _position(file))):
        if not bursts or file.time_ms - bursts[-1][-1].time_ms > PAIRING_MS:
            bursts.append([])
        bursts[-1].append(file)
    return bursts


def _pair_burst(files: Files) -> Iterator[Files]:
    # A retry adds the missing databases in any order, and repeats the shard keys.
    aliases = [file.alias for file in files if file.alias != KEYS_ALIAS]
    if len(aliases) == len(set(aliases)):
        yield files
        return
    passes = _passes(files)
    for number, group in enumerate(passes):
        if _is_ambiguous(group, passes[max(number - 1, 0) : number + 2]):
            yield from ([file] for file in group)
        else:
            yield group


def _passes(files: Files) -> list[Files]:
    """Split the files wherever the order of the databases starts again."""
    passes: list[Files] = []
    for file in files:
        if not passes or _position(file) <= _position(passes[-1][-1]):
            passes.append([])
        passes[-1].append(file)
    return passes


def _is_ambiguous(group: Files, neighbors: list[Files]) -> bool:
    """Return whether a file of the group might complete a neighboring run instead."""
    start_ms = group[0].time_ms
    end_ms = group[-1].time_ms
    return any(
        max(start_ms - other[-1].time_ms, other[0].time_ms - end_ms) < end_ms - start_ms
        for other in neighbors
        if len(other) < len(group)
    )
