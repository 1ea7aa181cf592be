"""`raftdjango backup`: save the site's current or earlier data where the operator asks.

The whole site becomes a directory like a daily backup (see `ops/backups/manifest.py`), and a single
database becomes one file. The developer's computer has a machine do that work, and then downloads
the result (see `hosting/over_ssh/downloading.py`).
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections import defaultdict
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.cli.arguments import (
    ARCHIVE,
    EXCLUDE,
    NEWEST_FILES,
    RUN,
    TIME_EXAMPLES,
    TIMELINE,
    Argument,
    reject_repeated_options,
)
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import Operation
from raftdjango.cli.text.restore import SourcePrinter
from raftdjango.conf import database_path, main_alias, storage_databases
from raftdjango.hosting.over_ssh import private_files
from raftdjango.hosting.over_ssh.downloading import download_backup
from raftdjango.ops.adoption.adopt import copy_file
from raftdjango.ops.backups import manifest, older_layouts, storage
from raftdjango.ops.backups.backup import back_up, backup_order, check_target, writing_backup
from raftdjango.ops.backups.catalog import ChoiceRequired
from raftdjango.ops.backups.manifest import MANIFEST, SUFFIX
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.staleness import catch_up_for_backup
from raftdjango.ops.backups.upload_files import write_uploads
from raftdjango.ops.errors import OperationAborted, OutOfSpace, UsageError
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.restore.backup_files import format_choice
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.site_databases import check_exclusions
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import format_size
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.resolver import Scope
from raftdjango.ops.timelines.restore_points import parse_target
from raftdjango.utils.advice import COMPUTER
from raftdjango.utils.files import durable
from raftdjango.utils.files.locations import (
    SAFE_LOCATION_ADVICE,
    DirectoryLocation,
    get_storage,
    unsafe_backend_reason,
)
from raftdjango.utils.files.modes import copy_permissions
from raftdjango.utils.files.output import command_output
from raftdjango.utils.files.scratch import locked_directory, remove_leftovers
from raftdjango.utils.files.space import FULL_ERRNOS

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Iterator

    from raftdjango.cli.context import Context
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.ops.dialog import Dialog
    from raftdjango.utils.files.locations import StorageLocation

STANDARD_OUTPUT = "-"
_AS_OF = Argument(
    "--as-of",
    nargs="+",
    metavar="POINT",
    help='Build the backup from the archive, as of "latest", a log index, or a time such as '
    f"{TIME_EXAMPLES}.",
)
_STORAGE = Argument(
    "--storage", metavar="ALIAS", help="Write PATH to this storage in STORAGES instead of a disk."
)
_SOURCE_ARGUMENTS = (_AS_OF, ARCHIVE, TIMELINE, RUN, NEWEST_FILES, EXCLUDE)


class Backup(Operation):
    name = "backup"
    examples = (
        "raftdjango backup",
        'raftdjango backup ~/before-the-mistake --as-of "2 hours ago"',
        "raftdjango backup ~/last-night --run latest",
        "raftdjango backup ~/mysite-backup --uploads ~/mysite-uploads",
    )
    description = (
        "Saves a verified backup of all databases, including the uploads in them, in a directory "
        "on this computer. Each database is an ordinary SQLite file. The site keeps running."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            metavar="PATH",
            help="Directory to create. For a deployed site, it defaults to a new directory under "
            "~/.local/share/raftdjango.",
        ),
        *_SOURCE_ARGUMENTS,
        Argument(
            "--uploads",
            type=local_path,
            metavar="DIRECTORY",
            help="Also write the backup's uploads as ordinary files to this new directory.",
        ),
        _STORAGE,
        Argument("--all", action="store_true", help="Back up all databases with raftctl too."),
    )
    timeout_s = 30.0
    default_databases = "PATH is then a file, or - for standard output."
    works_on_replica = True
    works_with_previous_release = True
    interrupt_message = (
        "The backup may be incomplete, so run the command again. With --storage, use a new name, "
        "because any file that has been uploaded remains in the storage."
    )

    def __init__(self, alias: str, dialog: Dialog, /, **options: Any) -> None:
        super().__init__(alias, dialog, **options)
        self._results: dict[str, dict[str, Any]] = defaultdict(dict)
        self._printer = SourcePrinter(dialog, self._results)
        self._is_one_database = _is_one_database(self.options)
        self._source = _parse_source(self.options)
        self._aliases = [alias] if self._is_one_database else self._source.aliases
        self._check_uploads_can_be_written()

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        reject_repeated_options(parser)
        super().add_arguments(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        _check_source_options(options)
        if options.all and (options.database or options.file == STANDARD_OUTPUT):
            raise UsageError(
                "--all cannot be combined with --database or with - for standard output."
            )
        if options.uploads and (options.storage or options.file == STANDARD_OUTPUT):
            raise UsageError("--uploads cannot be combined with --storage or standard output.")

    @property
    def command_for_all(self) -> str | None:
        if not self._is_one_database:
            return None
        options = self.options
        words = _format([*_SOURCE_ARGUMENTS, _STORAGE], options)
        if parse_index(self._source.as_of or "") is not None:
            words = ["--as-of", "TIME"]  # A log index applies to only one database.
        return shlex.join(["backup", "DIRECTORY", "--all", *words])

    # On a node

    def run(self) -> None:
        options = self.options
        if options.file is None:
            raise UsageError(
                "Specify where to write the backup, as in: backup DIRECTORY --all, or backup FILE "
                f"--database {self.alias}."
            )
        self.dialog.is_stdout_reserved = options.file == STANDARD_OUTPUT and not options.storage
        if options.storage:
            self._check_storage()
        try:
            if self._is_one_database:
                self._save_database()
            else:
                self._save_site()
        except ChoiceRequired as error:
            kept = ["FILE", "--database", self.alias] if self._is_one_database else ["DIRECTORY"]
            raise OperationAborted(format_choice(error, self.name, self._source, *kept)) from None
        self._write_uploads()

    def _check_storage(self) -> None:
        alias = self.options.storage
        storage.find_storage(alias)
        reason = unsafe_backend_reason(get_storage(alias))
        if reason and self.options.verbosity >= 1:
            self.dialog.warn(f"The storage {alias} is not safe. {reason} {SAFE_LOCATION_ADVICE}")

    def _write(self, reader: SourceReader, alias: str, path: Path) -> int:
        """Write a database's verified backup to a local file, and return the time of its data."""
        result = self._results[alias]
        result["index"] = None
        time_ms = manifest.now_ms()
        if self._source.as_of:
            point = reader.replay(alias, path, self._printer)
            result["index"] = point.position.index
            time_ms = point.requested_ms or point.position.time_ms
        elif self._source.run:
            with reader.open(alias, self._printer) as file:
                status = file.path.stat()
                with writing_backup(path, status.st_size, check_progress=None) as copy:
                    copy_file(file.path, copy, self.dialog.step("Copying and verifying"))
            time_ms = file.time_ms or round(status.st_mtime * 1000)
        else:
            warning = catch_up_for_backup(alias, timeout_s=self.options.timeout)
            progress = self.dialog.step("Copying and verifying")
            result["index"] = back_up(database_path(alias), path, progress)
            if warning:
                result["warning"] = warning
                self.dialog.warn(warning)
        result["bytes"] = path.stat().st_size
        return time_ms

    def _announce(self, alias: str, file: str, *, was_replaced: bool = False) -> None:
        """Tell the operator and the audit trail that a database's backup is in place."""
        result = self._results[alias]
        result.update(file=file, replaced=was_replaced)
        # The status must not report a copy of earlier data as a backup of the current data.
        if not (self._source.as_of or self._source.run):
            where = f" in the storage {self.options.storage}" if self.options.storage else ""
            record_backup(alias, result["index"], file + where)
        if not self.dialog.is_stdout_reserved:
            self.dialog.say(_describe_file(result))

    def _save_site(self) -> None:
        """Save all databases in a directory."""
        options = self.options
        if options.storage:
            location = storage.find_private_storage(options.storage, f"{options.file}/{MANIFEST}")
            path = Path(options.file)
            names = [alias + SUFFIX for alias in self._aliases]
            with storage.claiming(location, path.as_posix(), names), self._announcing(path, []):
                self._save_backup(location, path.as_posix())
            return
        directory = local_path(options.file)
        files = {alias: directory / (alias + SUFFIX) for alias in self._aliases}
        _prepare_directory(directory, files)
        replaced = [alias for alias, path in files.items() if path.exists()]
        with self._announcing(directory, replaced):
            if replaced or (directory / MANIFEST).exists():
                self._replace_backup(directory, files)
            else:
                self._save_backup(DirectoryLocation(directory), "")

    def _save_backup(self, location: manifest.BackupLocation, directory: str) -> None:
        source = self._source
        reader = SourceReader(source, Scope.READ_SITE, self._aliases)
        may_be_another_site = source.archive or source.timeline or source.run
        manifest.save_backup(
            location,
            directory,
            (alias for alias in backup_order() if alias in self._aliases),
            partial(self._write, reader),
            name=manifest.new_name(
                "manual", None if may_be_another_site else manifest.local_cluster_id()
            ),
            step=self.dialog.step,
        )

    def _replace_backup(self, directory: Path, files: dict[str, Path]) -> None:
        """Replace the earlier backup in a directory, but only with a complete backup."""
        remove_leftovers(directory)
        with locked_directory(directory) as new:
            try:
                self._save_backup(DirectoryLocation(new), "")
            except manifest.BackupIncomplete as error:
                raise OperationAborted(
                    f"{error}\nThe earlier backup in {directory} was kept. To save the other "
                    "databases, specify a new directory."
                ) from None
            # If this is interrupted, the new checksums reveal which files are still the old ones.
            for path in [directory / MANIFEST, *files.values()]:
                copy_permissions(path, new / path.name)
                durable.rename(new / path.name, path)
        durable.remove(directory / older_layouts.MARKER)

    @contextmanager
    def _announcing(self, directory: Path, replaced: list[str]) -> Iterator[None]:
        """Report the files that a block has saved, even if it could not save all databases."""

        def announce(aliases: list[str]) -> None:
            for alias in aliases:
                file = str(directory / (alias + SUFFIX))
                self._announce(alias, file, was_replaced=alias in replaced)
            self.dialog.report({alias: self._results[alias] for alias in aliases})

        try:
            yield
        except manifest.BackupIncomplete as error:
            announce(list(error.backup.files))
            raise
        announce(list(self._results))

    def _save_database(self) -> None:
        """Save one database as a file."""
        write = partial(self._write, SourceReader(self._source, Scope.DATABASE), self.alias)
        name = self.options.file
        if self.dialog.is_stdout_reserved:
            with _sending_to_stdout() as path:
                write(path)
            self._announce(self.alias, "standard output")
            return
        if self.options.storage:
            location = storage.find_private_storage(self.options.storage, name)
            storage.check_name_unused(location, name)
            with scratch_directory() as directory:
                write(directory / "backup")
                self._upload(location, name, directory / "backup")
        else:
            path = local_path(name)
            storage.check_private_path(path)
            exists = path.exists()
            write(path)
            self._announce(self.alias, str(path), was_replaced=exists)
        self.dialog.report(self._results[self.alias])

    def _upload(self, location: StorageLocation, name: str, path: Path) -> None:
        """Upload a file, or accept the same database's backup that another machine has uploaded."""
        result = self._results[self.alias]
        step = self.dialog.step
        # Do not change the format of `subject`. Other machines use it to verify the backup's seal.
        if self._source.as_of:
            subject = f"{self.alias} {result['as_of']['timeline']} {result['index']}"
        elif self._source.run:
            subject = f"{self.alias} {result.get('backup')}"
        else:
            state = local_state(database_path(self.alias))
            subject = f"{self.alias} {state and state.cluster_id!r}"
        storage.seal(path, subject)
        try:
            name = storage.upload(location, name, path, step("Uploading"), step("Verifying"))
        except storage.NameAlreadyExists:
            progress = step("Verifying the other machine's backup")
            size = storage.check_sealed(location, name, subject, progress)
            result.update(file=name, index=None, bytes=size, replaced=False)
            self.dialog.say(
                f"{name}: Another machine has just created this backup ({format_size(size)}). The "
                "file has been verified."
            )
        else:
            self._announce(self.alias, name)

    # On the developer's computer

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        backup = cls(options.database or main_alias(), context.terminal, **vars(options))
        backup._run_from_computer(context)

    def _run_from_computer(self, context: Context) -> None:
        options = self.options
        session = context.session
        if options.storage:
            if options.file is None:
                raise UsageError("--storage requires a name for the backup.")
            words = self._words(options.file, *_format([_STORAGE], options))
            machine = self._choose_machine(context)
            context.finish(context.send(machine, [*words, "--json"] if options.json else words))
            return
        destination = self._choose_destination(context)
        machine = self._choose_machine(context)
        self._results = download_backup(
            machine,
            lambda path: context.send(machine, self._words(path, "--json")),
            destination,
            self.dialog,
            only_alias=self.alias if self._is_one_database else None,
        )
        session.console.show_verbatim([str(destination)])
        self._announce_download(destination)
        self._write_uploads()
        private_files.warn_unless_ignored(session.console, destination)
        if options.uploads:
            private_files.warn_unless_ignored(session.console, options.uploads)

    def _choose_destination(self, context: Context) -> Path:
        name = self.options.file
        if name == STANDARD_OUTPUT:
            raise UsageError("A backup cannot be sent to standard output over SSH. Specify a file.")
        if name is None:
            suffix = SUFFIX if self._is_one_database else ""
            return private_files.new_dated_path(context.session.config, "backup", suffix)
        destination = local_path(name)
        private_files.check_is_new(destination)
        storage.check_private_path(destination)
        return destination

    def _choose_machine(self, context: Context) -> Machine:
        session = context.session
        machine = session.choose(session.machines())
        if self._source.run or self._source.excluded_aliases:
            try:
                session.check_is_upgraded(machine, self.name)
            except OperationAborted:
                raise OperationAborted(
                    f"--run and --exclude need this release of raftdjango on {machine.node}. Omit "
                    f"them, or {COMPUTER.instruction('deploy')} first."
                ) from None
        return machine

    def _words(self, path: str, *others: str) -> list[str]:
        """Return the arguments for a machine. They omit unused options, which 0.9 may not have."""
        scope = f"--database={self.alias}" if self._is_one_database else "--all"
        source = _format(list(_SOURCE_ARGUMENTS), self.options)
        return [path, scope, *source, *others, f"--timeout={self.options.timeout:g}"]

    def _announce_download(self, destination: Path) -> None:
        for result in self._results.values():
            self.dialog.say(_describe_file(result))
        if self._is_one_database:
            self.dialog.report(self._results[self.alias])
            return
        self.dialog.report(self._results)
        exclusions = EXCLUDE.format(self.options)
        self.dialog.say(
            f"Saved a backup of the site in {destination}. To use its data on this computer, run:\n"
            f"    {shlex.join(['raftdjango', 'load', str(destination), *exclusions])}\n"
            "To replace the site's data with it, run:\n"
            f"    {COMPUTER.command('import', destination, '--replace', *exclusions)}"
        )

    # The uploads as files

    def _check_uploads_can_be_written(self) -> None:
        """Fail before the backup is made, which may take long."""
        directory = self.options.uploads
        if directory is None:
            return
        databases = set(storage_databases().values())
        if not databases:
            raise UsageError(
                "The backup has no uploads, because STORAGES has no ReplicatedStorage. Omit "
                "--uploads."
            )
        if omitted := databases - set(self._aliases):
            raise UsageError(
                f"--uploads needs database {min(omitted)}, which this backup would not contain. "
                "Use --all, without --database and --exclude."
            )
        backup = self.options.file and local_path(self.options.file)
        if directory == backup:
            raise UsageError("--uploads needs a directory of its own. Choose another name.")
        is_inside_backup = directory.parent == backup and not self._is_one_database
        if os.path.lexists(directory) or not is_inside_backup:
            private_files.check_is_new(directory)

    def _write_uploads(self) -> None:
        directory = self.options.uploads
        if directory is None:
            return
        databases = {alias: Path(result["file"]) for alias, result in self._results.items()}
        written = 0
        skipped = 0
        self.dialog.begin("Writing the uploads")
        for name, reason in write_uploads(databases, directory):
            if reason:
                skipped += 1
                self.dialog.warn(escape_unprintable(f"Skipped {name}: {reason}"))
            else:
                written += 1
        self.dialog.say(f"Uploads written to {directory}: {written:,}")
        if skipped:
            raise OperationAborted(
                f"The uploads that are listed above could not be written to {directory}. The "
                "backup itself is complete, so you can read them with Django's storage API after "
                "'raftdjango load'."
            )


# Options


def _check_source_options(options: Namespace) -> None:
    # Ignoring an unset shell variable would save other data than the operator wants.
    if options.as_of is not None and not "".join(options.as_of).strip():
        raise UsageError("--as-of must not be empty. Specify a time.")
    if options.run == "":
        raise UsageError("--run must not be empty. Specify a date or the name of a backup.")
    if options.as_of and options.run:
        raise UsageError("--as-of cannot be combined with --run.")
    for name, required in {"archive": "as_of", "timeline": "as_of", "newest_files": "run"}.items():
        if getattr(options, name) and not getattr(options, required):
            raise UsageError(f"--{name} requires --{required}.".replace("_", "-"))


def _is_one_database(options: Namespace) -> bool:
    # `raftctl backup FILE` has always written one file, and scripts depend on that.
    return not options.all and bool(
        options.database or options.file == STANDARD_OUTPUT or options.is_raftctl
    )


def _parse_source(options: Namespace) -> Source:
    """Return the data that the options select. Move a path that follows a time to `file`."""
    words = options.as_of = list(options.as_of or ())
    # argparse assigns all remaining words to `--as-of`.
    if options.file is None and _ends_with_path(words):
        options.file = words.pop()
    point = " ".join(words) or None
    if _is_one_database(options):
        if options.exclude:
            raise UsageError("--exclude applies only to a backup of all databases.")
    elif parse_index(point or "") is not None:
        raise UsageError(
            "A log index belongs to one database. Add --database, or specify a time instead."
        )
    check_exclusions(options.exclude)
    return Source(
        as_of=point,
        archive=options.archive,
        timeline=options.timeline,
        run=options.run,
        newest_files=options.newest_files,
        excluded_aliases=tuple(options.exclude),
    )


def _ends_with_path(words: list[str]) -> bool:
    """Return whether the last word after `--as-of` is a path rather than part of the time."""
    if len(words) < 2:
        return False
    # In `--as-of 03:00 2026-12-26`, the date is the name of the backup.
    if len(words) == 2 and re.fullmatch(r"[\d-]{8,}", words[1]):
        return True
    try:
        parse_target(" ".join(words))
    except OperationAborted:
        return True
    return False


def _format(arguments: list[Argument], options: Namespace) -> list[str]:
    return [word for argument in arguments for word in argument.format(options)]


# Files


def _describe_file(result: dict[str, Any]) -> str:
    index = f" as of index {result['index']:,}" if result["index"] else ""
    size = format_size(result["bytes"])
    sentences = [f"{result['file']}: Saved and verified a backup{index} ({size})."]
    if earlier := result.get("as_of") or result.get("backup"):
        sentences.append(f"Its data is from {earlier.get('asked') or earlier['time']}.")
    if result["replaced"]:
        sentences.append("The existing file was overwritten.")
    return " ".join(sentences)


def _prepare_directory(directory: Path, files: dict[str, Path]) -> None:
    """Create a backup's directory, and check that the backup would replace only another backup."""
    storage.check_private_path(directory)
    try:
        durable.make_directory(directory)
    except OSError as error:
        raise OperationAborted(
            f"Could not create the backup directory {directory}: {error}."
        ) from error
    for path in files.values():
        check_target(path)
    path = directory / MANIFEST
    if path.exists() and not manifest.read_manifest(DirectoryLocation(directory), "", ""):
        raise OperationAborted(
            f"The backup would overwrite {path}, which belongs to no backup. Choose another "
            "directory."
        )


@contextmanager
def _sending_to_stdout() -> Iterator[Path]:
    """Yield a temporary path, and then send its file. SQLite cannot write to a pipe."""
    if command_output().isatty():
        raise OperationAborted(
            "Cannot write the database to a terminal. Specify a file, or redirect the output "
            "with > FILE."
        )
    with scratch_directory() as directory:
        path = directory / "backup"
        yield path
        try:
            with path.open("rb") as backup:
                shutil.copyfileobj(backup, command_output().buffer)
            durable.sync_stream(command_output().buffer)
        except OSError as error:
            if error.errno not in FULL_ERRNOS:
                raise
            raise OutOfSpace(
                "The disk that receives standard output is full. Free some space, and try again."
            ) from error
