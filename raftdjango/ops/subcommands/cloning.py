"""The operation that makes a site of its own, such as staging, from another site's data."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops import clone
from raftdjango.ops.backups.storage import find_storage
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore.resolver import Scope
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.subcommands.backups import ARCHIVE, AS_OF, STORAGE, TIMELINE, FileOperation
from raftdjango.ops.subcommands.operation import YES, Argument
from raftdjango.ops.subcommands.restore_text import SourcePrinter
from raftdjango.ops.text.times import parse_index

if TYPE_CHECKING:
    from collections.abc import Mapping

RUNS = (
    "Nothing was changed, since the raftnode of this machine is running (or another raftctl is). "
    "If this machine is to leave its site for a new one, stop the raftnode and run this again."
)


class Clone(FileOperation):
    verb = "clone"
    help = "make a site of its own, such as staging, from copied disks, a backup or an archive"
    description = (
        "Makes this machine one of a new site, with a new identity and the rows of another site. "
        "Run the same command on each machine of the new site, while its raftnode is stopped. It "
        "covers all databases, and keeps the files that it replaces."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            help="a backup, or the folder that backup --all wrote (default: this machine's files)",
        ),
        Argument(
            "--first",
            metavar="ID",
            help="the machine that gives the others the data (default: the lowest id in NODES)",
        ),
        *(AS_OF, ARCHIVE, TIMELINE, STORAGE, YES),
    )
    works_on_replica = True
    after_interrupt = "Run the command again: it finishes what was begun."

    def run(self) -> None:
        options, settings, dialog = self.options, get_settings(), self.dialog
        me, first = settings.node_id, options.first or min(settings.nodes)
        self._check_options(first)
        with node_stopped(RUNS), clone.work_folder() as directory:
            copies = {alias: clone.find_copy(alias) for alias in self.aliases}
            if old_urls := clone.check_is_apart(copies, is_first=me == first):
                dialog.say(f"This machine has files of the site at {', '.join(old_urls)}.")
            if me == first:
                new = self._make_databases(copies, directory)
                dialog.say(f"{me} begins the new site with these rows.")
            else:
                new = {}
                dialog.say(
                    f"{me} will get all data from {first}, so run this command there too. If only "
                    "another machine has the data, name that on each machine with --first."
                )
            dialog.confirm(f"Set the files of {me} aside, and make it a machine of a new site?")
            kept = clone.replace_files(new)
            for alias in new:
                note(alias, "restore", f"This site was cloned from another one, on {me}.")
        dialog.report({"first": first, "databases": self.result, "kept": list(map(str, kept))})
        for path in kept:
            dialog.say(f"Kept: {path}. Delete it when all is well.")
        follow = "" if me in settings.nodes else f" --follow {settings.nodes[first]}"
        dialog.say(
            "Check that this site has its own SECRET, ARCHIVE, broker and mail. With the other "
            "site's SECRET, anybody here could become a member there."
        )
        dialog.say(f"Now start the raftnode: manage.py raftnode{follow}")

    def _check_options(self, first: str) -> None:
        options, settings = self.options, get_settings()
        if options.database or (options.file and options.as_of):
            raise UsageError("A site is cloned whole: name one backup or moment, and no database.")
        if first not in settings.nodes:
            raise UsageError(f"--first must be one of NODES: {', '.join(sorted(settings.nodes))}.")
        if settings.node_id not in settings.nodes and not is_replica(settings.data_dir):
            raise OperationAborted(
                f"Nothing was changed, since {settings.node_id} is not in RAFTDJANGO['NODES'], and "
                "its files are no replica's. Correct NODES or NODE_ID."
            )
        is_file, is_directory = self._find_backup() if settings.node_id == first else (False, False)
        is_for_one = options.timeline or parse_index(options.as_of or "") is not None
        if len(self.aliases) > 1 and (is_for_one or is_file):
            raise UsageError(
                "A file, a timeline or a log index is of one database, and the project has "
                "several. Name a time, or a folder with ALIAS.sqlite3 for each, as it is written "
                "by: manage.py raftctl backup FOLDER --all"
            )
        options.all = False
        self.check_usage()
        options.all = len(self.aliases) > 1 or is_directory

    def _find_backup(self) -> tuple[bool, bool]:
        """Return whether the backup is a file, and whether it is a folder."""
        if not (name := self.options.file):
            return False, False
        if self.options.storage is None:
            return Path(name).is_file(), Path(name).is_dir()
        # A bucket has no folders.
        storage = find_storage(self.options.storage)
        is_directory = any(storage.exists(f"{Path(name, each)}.sqlite3") for each in self.aliases)
        return not is_directory and storage.exists(name), is_directory

    def _make_databases(
        self, copies: Mapping[str, Path | None], directory: Path
    ) -> dict[str, Path]:
        """Return the new site's database files by alias."""
        if self.options.file or self.options.as_of:
            return self._make_from_source(directory)
        return self._make_from_disk(copies, directory)

    def _make_from_source(self, directory: Path) -> dict[str, Path]:
        all_aliases = self.aliases if self.options.all else ()
        reader = SourceReader(self.source, Scope.READ_SITE, all_aliases)
        printer = SourcePrinter(self.dialog, self.result)
        new = {}
        for alias in self.aliases:
            self.result[alias] = {}
            with reader.open(alias, printer) as file:
                progress = self.dialog.step("Checking the file")
                new[alias] = clone.make_database(alias, file.path, directory, progress)
            self._report_source(alias, file.name)
        return new

    def _make_from_disk(
        self, copies: Mapping[str, Path | None], directory: Path
    ) -> dict[str, Path]:
        clone.check_has_data(copies)
        dialog = self.dialog
        new = {}
        for alias in self.aliases:
            self.result[alias] = {}
            source = directory / f"copy of {alias}"
            if reason := clone.read_copy(alias, copies[alias], source, dialog.step("Copying")):
                dialog.warn(f"The last writes to {alias} may be missing: {reason}.")
            progress = dialog.step("Checking the file")
            new[alias] = clone.make_database(alias, source, directory, progress)
            remove_database(source)
            self._report_source(alias, str(copies[alias] or "nothing, since it is new"))
        return new

    def _report_source(self, alias: str, name: str) -> None:
        self.result[alias]["source"] = name
        self.dialog.say(f"The database {alias} gets the rows of {name}.")
