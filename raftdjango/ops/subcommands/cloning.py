"""The `clone` subcommand, which creates an independent site from another site's data."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.ops import clone
from raftdjango.ops.arguments import ARCHIVE, EXCLUDE, NEWEST_FILES, TIMELINE, YES, Argument
from raftdjango.ops.backups.storage import find_storage
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.subcommands.backup_runs import RUN
from raftdjango.ops.subcommands.backups import AS_OF, STORAGE, FileOperation
from raftdjango.ops.subcommands.restore_text import SourcePrinter
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.resolver import Scope
from raftdjango.wire.advice import MANAGE, START_RAFTNODE

if TYPE_CHECKING:
    from collections.abc import Mapping

NODE_RUNNING_MESSAGE = (
    "Nothing was changed because the raftnode or another raftctl command is running on this "
    "machine. To move this machine from its current site to a new site, stop the raftnode and run "
    "this command again."
)


class Clone(FileOperation):
    name = "clone"
    help = "Create an independent site, such as staging, from cloned disks, a backup or an archive."
    description = (
        "Makes this machine part of a new site that has its own identity and a copy of another "
        "site's data. Run the same command on every machine of the new site while the raftnodes "
        "are stopped. The command applies to all databases, and preserves the files that it "
        "replaces."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            help="Backup file, or directory created by backup --all, to clone from. Defaults to "
            "this machine's own files.",
        ),
        Argument(
            "--first",
            metavar="ID",
            help="Node that provides the data to the other nodes. Defaults to the node with the "
            "lowest ID in NODES.",
        ),
        RUN,
        NEWEST_FILES,
        EXCLUDE,
        AS_OF,
        ARCHIVE,
        TIMELINE,
        STORAGE,
        YES,
    )
    works_on_replica = True
    interrupt_message = "Run the command again to finish cloning."

    def run(self) -> None:
        settings = get_settings()
        dialog = self.dialog
        node_id = settings.node_id
        first_node = self.options.first or min(settings.nodes)
        self._check_options(first_node)
        with node_stopped(NODE_RUNNING_MESSAGE), clone.work_directory() as directory:
            cloned_files = {alias: clone.find_cloned_database(alias) for alias in self.aliases}
            if old_urls := clone.check_site_is_separate(
                cloned_files, is_first=node_id == first_node
            ):
                dialog.say(f"This machine has files from the site at {', '.join(old_urls)}.")
            if node_id == first_node:
                new_files = self._create_databases(cloned_files, directory)
                dialog.say(f"Node {node_id} will start the new site with this data.")
            else:
                new_files = {}
                dialog.say(
                    f"Node {node_id} will receive all data from {first_node}, so run this command "
                    f"on {first_node} too. If the data is on a different node, specify that node "
                    "with --first on every machine."
                )
            dialog.confirm(f"Move the existing files aside and make {node_id} part of a new site?")
            old_files = clone.replace_files(new_files)
            for alias in new_files:
                record_event(
                    alias, "restore", f"This site was cloned from another site on {node_id}."
                )
        dialog.report(
            {"first": first_node, "databases": self.result, "kept": list(map(str, old_files))}
        )
        for path in old_files:
            dialog.say(f"Old data was moved to {path}. Delete it once the new site is working.")
        self._print_next_steps(first_node)

    def _print_next_steps(self, first_node: str) -> None:
        settings = get_settings()
        command = START_RAFTNODE
        if settings.node_id not in settings.nodes:
            command = f"{MANAGE} raftnode --follow {settings.nodes[first_node]}"
        self.dialog.say(
            "Make sure that this site has its own SECRET, ARCHIVE, broker and email settings. If "
            "both sites use the same SECRET, anyone with access to this site could join the "
            "original cluster."
        )
        self.dialog.say(f"Now start the raftnode with: {command}")

    def _check_options(self, first_node: str) -> None:
        """Validate the options, and set `options.all` if the source covers all databases."""
        options = self.options
        if options.database or (options.file and options.as_of):
            raise UsageError(
                "A clone always includes the whole site and has a single source. Do not use "
                "--database, and do not combine a backup with --as-of."
            )
        _check_nodes(first_node)
        is_file = False
        is_directory = False
        if get_settings().node_id == first_node:
            is_file, is_directory = self._inspect_backup()
        has_several_databases = len(self.source.aliases) > 1
        is_single_database_source = self._has_timeline_or_index() or is_file
        if has_several_databases and is_single_database_source:
            raise UsageError(
                "A backup file, a timeline or a log index applies to a single database, but the "
                "project has several. Specify a time, or a directory that contains an "
                "ALIAS.sqlite3 file for each database. To create such a directory, run: "
                f"{MANAGE} raftctl backup DIRECTORY --all"
            )
        # This subcommand has no `--all` option, but `check_usage()` reads its value.
        options.all = False
        self.check_usage()
        options.all = has_several_databases or is_directory

    def _has_timeline_or_index(self) -> bool:
        return bool(self.options.timeline) or parse_index(self.options.as_of or "") is not None

    def _inspect_backup(self) -> tuple[bool, bool]:
        """Return `(is_file, is_directory)` for the backup named on the command line."""
        name = self.options.file
        if not name:
            return False, False
        if self.selects_run:
            return False, True
        if self.options.storage is None:
            return Path(name).is_file(), Path(name).is_dir()
        # Object storage has no real directories, so look for the files of the databases instead.
        storage = find_storage(self.options.storage)
        if any(storage.exists(f"{Path(name, alias)}.sqlite3") for alias in self.aliases):
            return False, True
        return storage.exists(name), False

    def _create_databases(
        self, cloned_files: Mapping[str, Path | None], directory: Path
    ) -> dict[str, Path]:
        """Create the new site's database files in `directory`, and return their paths by alias."""
        if self.options.file or self.options.as_of:
            return self._create_from_backup_or_archive(directory)
        if self.options.exclude:
            raise UsageError("--exclude requires a backup or --as-of.")
        return self._create_from_cloned_disk(cloned_files, directory)

    def _create_from_backup_or_archive(self, directory: Path) -> dict[str, Path]:
        for alias in self.source.aliases:
            clone.check_can_connect(alias)
        all_aliases = self.source.aliases if self.options.all else ()
        reader = SourceReader(self.source, Scope.READ_SITE, all_aliases)
        printer = SourcePrinter(self.dialog, self.result)
        new_files = {}
        for alias in self.aliases:
            self.result[alias] = {}
            if alias not in self.source.aliases:
                new_files[alias] = clone.make_empty_database(alias, directory)
                self.result[alias]["source"] = None
                self.dialog.say(f"Database {alias} will start empty.")
                continue
            with reader.open(alias, printer) as file:
                progress = self.dialog.step("Checking the file")
                new_files[alias] = clone.make_database(alias, file.path, directory, progress)
            self._report_source(alias, file.name)
        return new_files

    def _create_from_cloned_disk(
        self, cloned_files: Mapping[str, Path | None], directory: Path
    ) -> dict[str, Path]:
        clone.check_has_data(cloned_files)
        dialog = self.dialog
        new_files = {}
        for alias in self.aliases:
            self.result[alias] = {}
            cloned_file = cloned_files[alias]
            if cloned_file is None or clone.is_corrupt_cache(alias, cloned_file):
                new_files[alias] = clone.make_empty_database(alias, directory)
                # This text is part of the released JSON output, so it must not be reworded.
                self.result[alias]["source"] = "nothing, since it is new"
                dialog.say(f"Database {alias} has no usable file and will start empty.")
                continue
            source = directory / f"copy of {alias}"
            if error := clone.copy_cloned_database(
                alias, cloned_file, source, dialog.step("Copying")
            ):
                dialog.warn(f"The most recent writes to {alias} may be missing: {error}")
            progress = dialog.step("Checking the file")
            new_files[alias] = clone.make_database(alias, source, directory, progress)
            remove_database(source)
            self._report_source(alias, str(cloned_file))
        return new_files

    def _report_source(self, alias: str, source_name: str) -> None:
        self.result[alias]["source"] = source_name
        self.dialog.say(f"Database {alias} will be created from {source_name}.")


def _check_nodes(first_node: str) -> None:
    """Check that the first node is in `NODES`, and that this node is in `NODES` or is a replica."""
    settings = get_settings()
    if first_node not in settings.nodes:
        raise UsageError(
            f"--first must be one of the nodes in NODES: {', '.join(sorted(settings.nodes))}."
        )
    if settings.node_id not in settings.nodes and not is_replica(settings.data_dir):
        raise OperationAborted(
            f"Nothing was changed because {settings.node_id} is not in RAFTDJANGO['NODES'] and "
            "its files do not belong to a replica. Correct the NODES or NODE_ID setting."
        )
