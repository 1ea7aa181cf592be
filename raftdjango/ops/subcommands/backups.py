"""The operations that save the data and look back at it, and what they share with `restore`."""

from __future__ import annotations

import re
import shutil
from argparse import ArgumentTypeError
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.backends.sqlite3.replication import catch_up
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path, group_of, raftctl
from raftdjango.fileio.locations import SAFE_LOCATION_ADVICE, get_storage, unsafe_backend_reason
from raftdjango.fileio.output import command_output
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.backup import back_up, backup_order, check_not_diverged
from raftdjango.ops.backups.storage import (
    NameTaken,
    check_name_unused,
    check_private_path,
    check_sealed,
    find_private_storage,
    find_storage,
    seal,
    upload,
)
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import note_backup
from raftdjango.ops.history.reading import HistoryReader
from raftdjango.ops.history.summary import summarize
from raftdjango.ops.history.window import find_window
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.resolver import Scope
from raftdjango.ops.restore.restore_points import parse_target
from raftdjango.ops.restore.source import SourceReader, database_backup_path, scratch_directory
from raftdjango.ops.subcommands import backup_text as text
from raftdjango.ops.subcommands.formatting import format_size, shell_word
from raftdjango.ops.subcommands.operation import (
    EACH,
    NOT_WITH_ALL,
    NOTHING_CHANGED,
    Argument,
    Button,
    Operation,
    Outcome,
)
from raftdjango.ops.subcommands.restore_text import SourcePrinter
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.times import local_time, parse_index
from raftdjango.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.subcommands.operation import Dialog, Offer

STANDARD_OUTPUT = "-"
DOWNLOAD_BYTES_MAX = 100 * 1024 * 1024
"""The largest database to download. A larger one would run into the web server's timeout."""

TIMES = '14:02, "2026-12-26 14:02:59", 2026-12-26T14:02+01:00, "10 minutes ago", or a log index'
AS_OF = Argument(
    "--as-of", nargs="+", metavar="TIME", help=f'the moment in the archive: {TIMES}, or "latest"'
)
ARCHIVE = Argument(
    "--archive", metavar="PLACE", help="a folder or storage (default: the setting ARCHIVE)"
)
TIMELINE = Argument(
    "--timeline",
    default="",
    metavar="NAME",
    help="which cluster's history, if the archive has several",
)
STORAGE = Argument(
    "--storage",
    metavar="ALIAS",
    help="the file is not on this machine, but in this storage of STORAGES",
)
_NEEDS = {
    "archive": "as_of",
    "timeline": "as_of",
    "storage": "file",
    "skip_conflicts": "missing_rows",
    "trust_migrations": "missing_rows",
}


def _words(value: str | list[str] | None) -> list[str]:
    """Return the words of a time. The shell splits one that has no quotes."""
    return [value] if isinstance(value, str) else list(value or ())


def _joined(words: list[str]) -> str | None:
    return " ".join(words) if words else None


def _ends_with_file(words: list[str]) -> bool:
    """Return whether the last word after `--as-of` is no part of the time."""
    # In `--as-of 03:00 2026-12-26`, the backup is named after a day.
    is_named_by_day = len(words) == 2 and re.fullmatch(r"[\d-]{8,}", words[1])
    return len(words) > 1 and bool(is_named_by_day or not _is_time(words))


class FileOperation(Operation):
    """Parses the options that `backup`, `restore` and `clone` have in common."""

    def __init__(self, alias: str, dialog: Dialog, /, **options: Any) -> None:
        super().__init__(alias, dialog, **options)
        words = _words(self.options.as_of)
        if self.verb == Backup.verb and self.options.file is None and _ends_with_file(words):
            self.options.file = words.pop()
        self.options.as_of = _joined(words)

    def check_usage(self) -> None:
        """Refuse options that do not go together."""
        options = self.options
        given = vars(options)
        if options.as_of is not None and not options.as_of.strip():
            raise UsageError("--as-of is empty. Name a time.")
        if options.all and (
            options.database
            or options.file == STANDARD_OUTPUT
            or given.get("missing_rows")
            or (options.as_of or "").replace(",", "").strip().isdecimal()
        ):
            raise UsageError(NOT_WITH_ALL)
        for option, needed in _NEEDS.items():
            if given.get(option) and not given.get(needed):
                names = [f"--{each.replace('_', '-')}" for each in (option, needed)]
                raise UsageError(
                    f"{names[0]} needs {'the name of a file' if needed == 'file' else names[1]}."
                )

    def source_for_all(self) -> str:
        """Return the options that say where the data are, as `--all` takes them."""
        is_index = parse_index(self.options.as_of or "") is not None
        given = vars(self.options) | ({"as_of": "TIME"} if is_index else {})
        return "".join(
            f" --{name.replace('_', '-')} {shell_word(str(given[name]))}"
            for name in ("as_of", "archive", "timeline", "storage")
            if given[name]
        )

    @property
    def source(self) -> Source:
        """The options that say where the data comes from, if `file` is a backup to read."""
        options = self.options
        return Source(
            file=options.file,
            storage=options.storage,
            as_of=options.as_of,
            archive=options.archive,
            timeline=options.timeline,
        )


class Backup(FileOperation):
    verb = "backup"
    help = "write the database to an ordinary SQLite file"
    description = (
        "Writes the database to an ordinary SQLite file, while the cluster runs. With --as-of it "
        "needs only the archive."
    )
    arguments = (
        Argument("file", nargs="?", help="where to; - for standard output"),
        Argument(
            "--all",
            action="store_true",
            help="all replicated databases, each as ALIAS.sqlite3 in the folder of that name",
        ),
        *(AS_OF, ARCHIVE, TIMELINE, STORAGE),
    )
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED
    button = Button(
        _("Download a backup"),
        _(
            "Your browser gets a checked copy of the database of the machine that serves this "
            "page, as an ordinary SQLite file. It holds all data, including sessions and password "
            "hashes. To put it back, run: %(restore)s."
        ),
        position=90,
        permission="backup_cluster",
    )

    @property
    def for_all(self) -> str:
        return "backup FOLDER --all" + self.source_for_all()

    def run(self) -> None:
        if self.options.file is None:
            raise UsageError("Name the backup's file: backup FILE, or backup FOLDER --all.")
        self.check_usage()
        if (storage := self.options.storage) is not None:
            find_storage(storage)
            if (
                reason := unsafe_backend_reason(get_storage(storage))
            ) and self.options.verbosity >= 1:
                self.dialog.warn(
                    f"The storage {storage} is not safe. {reason} {SAFE_LOCATION_ADVICE}"
                )
        try:
            if self.options.all:
                self._back_up_all()
            else:
                self._back_up_one()
        except KeyboardInterrupt:
            if storage is None:
                raise
            raise OperationAborted(
                "Interrupted. A backup that was sent whole stays there."
            ) from None

    def _back_up_one(self) -> None:
        self._back_up(self._find_target(), self._archive_reader(Scope.DATABASE))
        if not self.dialog.is_stdout_taken:
            self.dialog.report(self.result)

    def _back_up_all(self) -> None:
        """Back up each database that can be, and then fail if one could not."""
        directory, failures = Path(self.options.file), []
        if self.options.storage is None:
            check_private_path(directory)
            try:
                directory.mkdir(mode=0o700, exist_ok=True)
            except OSError as error:
                raise OperationAborted(
                    f"{directory} cannot be the backups' folder: {error}."
                ) from error

        @contextmanager
        def noting_failure(alias: str) -> Iterator[None]:
            try:
                yield
            except (OperationAborted, ArchiveError) as refusal:
                failures.append(f"Database {alias} is not backed up: {refusal}")

        reader = self._archive_reader(Scope.READ_SITE, self.aliases)
        # All names are tried first: a file that appears later is another machine's, and as new.
        ready = {}
        for alias in self.aliases:
            file = str(database_backup_path(directory, alias))
            part = self.part(type(self), alias, database=alias, file=file)
            with noting_failure(alias):
                ready[alias] = part, part._find_target()
        for alias in filter(ready.__contains__, backup_order()):
            part, target = ready[alias]
            with noting_failure(alias):
                part._back_up(target, reader)
                self.result[alias] = part.result
        self.dialog.report(self.result)
        if failures:
            raise OperationAborted("\n".join(failures))

    def _archive_reader(self, scope: Scope, all_aliases: Sequence[str] = ()) -> SourceReader:
        """Return the reader for `--as-of`. In this subcommand, the file is the destination."""
        return SourceReader(replace(self.source, file=None, storage=None), scope, all_aliases)

    def _find_target(self) -> StorageLocation | None:
        """Refuse a place that cannot take the backup. Return it if it is a storage."""
        file, storage = self.options.file, self.options.storage
        if storage is not None:
            check_name_unused(target := find_private_storage(storage, file), file)
            return target
        if file != STANDARD_OUTPUT:
            check_private_path(Path(file))
        elif command_output().isatty():
            raise OperationAborted(
                "This would write the database to your terminal. Name a file, or add > FILE."
            )
        return None

    def _back_up(self, target: StorageLocation | None, reader: SourceReader) -> None:
        """Write a backup to a local file, to a storage, or to standard output."""
        alias, options, step = self.alias, self.options, self.dialog.step
        file, storage = options.file, options.storage
        to_stdout = self.dialog.is_stdout_taken = storage is None and file == STANDARD_OUTPUT
        to_local_file = storage is None and not to_stdout
        replaces = to_local_file and Path(file).exists()
        # SQLite can only write to a file, so other targets need a temporary one.
        with nullcontext() if to_local_file else scratch_directory() as directory:
            path = Path(file) if directory is None else directory / database_path(alias).name
            if options.as_of:
                printer = SourcePrinter(self.dialog, {alias: self.result})
                index = reader.replay(alias, path, printer).position.index
            else:
                catch_up(alias)
                check_not_diverged(alias, timeout_s=options.timeout)
                index = back_up(database_path(alias), path, step("Copying and checking"))
            size = path.stat().st_size
            if target is not None:
                if (file := self._send(target, path, index)) is None:
                    return
            elif to_stdout:
                with path.open("rb") as backup:
                    shutil.copyfileobj(backup, command_output().buffer)
        if not options.as_of:  # The status shows when the present data were last saved.
            where = "standard output" if to_stdout else file
            note_backup(alias, index, f"{file} in the storage {storage}" if storage else where)
        if not to_stdout:
            self.result.update(file=file, index=index, bytes=size, replaced=replaces)
            self.dialog.say(
                f"{file}: the database as of index {index:,}, {format_size(size)}, checked."
                + (" It has replaced the earlier file of that name." if replaces else "")
            )

    def _send(self, target: StorageLocation, path: Path, index: int) -> str | None:
        """Return the name of the stored backup, or None if another machine's has taken its place."""
        file, step = self.options.file, self.dialog.step
        if self.options.as_of:
            subject = f"{self.alias} {self.result['as_of']['timeline']} {index}"
        else:
            state = local_state(database_path(self.alias))
            subject = f"{self.alias} {state and state.cluster_id!r}"
        seal(path, subject)
        try:
            return upload(target, file, path, step("Sending"), step("Checking"))
        except NameTaken:
            size = check_sealed(target, file, subject, step("Checking the other machine's backup"))
        self.result.update(file=file, index=None, bytes=size, replaced=False)
        self.dialog.say(
            f"{file}: another machine has just made this backup, {format_size(size)}, checked."
        )
        return None

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        status = overview.status
        may_be_wrong = overview.is_local and (status.get("differs") or status.get("damage"))
        if not may_be_wrong and not _is_too_large_to_download(overview.alias):
            yield cls.offer(restore=raftctl("restore FILE", overview.alias))

    def run_in_admin(self) -> Outcome:
        alias, database = self.alias, database_path(self.alias)
        check_not_diverged(alias, timeout_s=self.options.timeout)
        if _is_too_large_to_download(alias):
            raise OperationAborted(
                gettext(
                    "The database is larger than %(size)s, too large to download here. Run on the "
                    "machine: %(backup)s."
                )
                % {
                    "size": filesizeformat(DOWNLOAD_BYTES_MAX),
                    "backup": raftctl("backup FILE", alias),
                }
            )
        with scratch_directory() as directory:
            index = back_up(database, directory / database.name, no_progress)
            # The open file stays readable after its folder is deleted.
            file = (directory / database.name).open("rb")
        note_backup(alias, index, "a download", asked_by=self.options.asked_by)
        name = f"{alias}-{index}.sqlite3"
        return Outcome(gettext("The backup %(name)s was downloaded.") % {"name": name}, file, name)


def _is_too_large_to_download(alias: str) -> bool:
    try:
        return database_path(alias).stat().st_size > DOWNLOAD_BYTES_MAX
    except OSError:  # `back_up` says what is wrong.
        return False


def _positive(text: str) -> int:
    if int(text) < 1:
        raise ArgumentTypeError(f"{text} is less than 1")
    return int(text)


class History(Operation):
    """Also says how to go back before the worst of the changes."""

    verb = "history"
    help = "list what was written around a time, from the archive"
    description = (
        "Lists the transactions of the last hour, or of five minutes before and after a time, "
        "with the rows that they have changed. It needs only the archive."
    )
    arguments = (
        Argument("around", nargs="*", metavar="TIME", help=TIMES),
        Argument("--since", nargs="+", metavar="TIME", help="begin at this time"),
        Argument("--until", nargs="+", metavar="TIME", help="end at this time"),
        Argument(
            "--table",
            action="append",
            default=[],
            dest="tables",
            metavar="TABLE",
            help="only transactions that change this table or model; may be given several times",
        ),
        Argument(
            "--limit",
            type=_positive,
            default=20,
            metavar="LINES",
            help="show so many, preferring those that delete or update the most (default: "
            "%(default)s)",
        ),
        *(ARCHIVE, TIMELINE, EACH),
    )
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED

    def run(self) -> None:
        alias, options, dialog = self.alias, self.options, self.dialog
        tables = {fold_case(table_name(name)): name for name in options.tables}
        archive = open_archive(group_of(alias), options.archive)
        times = self._times()
        indexes = [parse_index(each) for each in times.values() if each]
        if options.all and (options.timeline or any(each is not None for each in indexes)):
            raise UsageError("A timeline or a log index is of one database. Leave out --all.")
        window = find_window(alias, archive, options.timeline, **times)
        with scratch_directory() as directory:
            reader = HistoryReader(window.timeline, directory)
            changes = reader.changes(window.after, window.last, dialog.step("Replaying"))
            with closing(changes):
                summary = summarize(
                    (
                        change
                        for change in changes
                        if not tables or tables.keys() & map(fold_case, change.tables)
                    ),
                    options.limit,
                    tables,
                )
        unknown = [name for table, name in tables.items() if table not in reader.parents]
        if unknown and options.all:
            dialog.say(f"It had no table or model {escape_unprintable(unknown[0])} then.")
        elif unknown and reader.parents:
            raise OperationAborted(
                f"The database had no table or model {unknown[0]} then. Write it like auth.User "
                "or auth_user."
            )
        dialog.say(text.format_history(window, summary, reader.problems))
        if summary.suspect is not None:
            place = {"database": options.database, "archive": options.archive}
            timeline = window.timeline.name if len(archive.timeline_names()) > 1 else ""
            dialog.say(
                text.format_advice(summary.suspect, reader.parents, **place, timeline=timeline)
            )
        self.report(
            since=local_time(window.since_ms).isoformat(),
            until=local_time(window.until_ms).isoformat(),
            timeline=window.timeline.name,
            transactions=summary.transactions,
            changes=list(map(text.change_json, summary.changes)),
            notes=window.notes,
            problems=reader.problems,
        )

    def _times(self) -> dict[str, str | None]:
        words = {name: _words(getattr(self.options, name)) for name in ("around", "since", "until")}
        for each in (words["since"], words["until"]):
            # In `history --since 13:00 14:02`, the last word is a time of its own.
            if each[1:] and not words["around"] and _is_time(each[-1:]) and not _is_time(each):
                words["around"].append(each.pop())
        return {name: _joined(each) for name, each in words.items()}


def _is_time(words: list[str]) -> bool:
    try:
        parse_target(" ".join(words))
    except OperationAborted:
        return False
    return True
