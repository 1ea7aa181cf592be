"""The `clone` subcommand, which creates an independent site from another site's data."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdjango.applier import remove_database
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.messages.advice import HERE, OWN_TOOLS, command
from raftdjango.ops import clone
from raftdjango.ops.arguments import ARCHIVE, EXCLUDE, NEWEST_FILES, RUN, TIMELINE, YES, Argument
from raftdjango.ops.backups.storage import find_storage
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore.execution import execute
from raftdjango.ops.restore.plan import NewClusterPlan, plan_new_cluster
from raftdjango.ops.restore.source import SourceFile, SourceReader
from raftdjango.ops.site_locations import check_locations_are_own
from raftdjango.ops.subcommands.backups import AS_OF, STORAGE, FileOperation
from raftdjango.ops.subcommands.restore_text import RestorePrinter
from raftdjango.ops.subcommands.upload_text import print_uploads
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.resolver import Scope

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.preview import DatabasePreview

NODE_RUNNING_MESSAGE = (
    "Nothing was changed because the raftnode or another command is running on this machine. To "
    "move this machine from its current site to a new site, stop the raftnode and run this "
    "command again."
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
    accepts_database = False
    works_on_replica = True
    interrupt_message = "Run the command again to finish cloning."

    running_message = NODE_RUNNING_MESSAGE

    def run(self) -> None:
        settings = get_settings()
        dialog = self.dialog
        first_node = self.options.first or min(settings.nodes)
        is_first = settings.node_id == first_node
        self._check_options(first_node)
        printer = ClonePrinter(dialog, self.result)
        with node_stopped(self.running_message), clone.work_directory() as directory:
            cloned_files = {alias: clone.find_cloned_database(alias) for alias in self.aliases}
            self._check_site_is_separate(cloned_files, is_first=is_first)
            if is_first:
                plan = self._plan(cloned_files, directory, printer)
                print_uploads(dialog, plan.findings.uploads)
                self._confirm(f"Node {settings.node_id} will start the new site with this data.")
                execute(plan, printer)
            else:
                self._confirm(
                    f"Node {settings.node_id} will receive all data from {first_node}, so run this "
                    f"command on {first_node} too. If the data is on a different node, specify "
                    "that node with --first on every machine."
                )
                printer.files_set_aside(clone.replace_files({}))
        kept = list(map(str, printer.old_files))
        dialog.report({"first": first_node, "databases": self.result, "kept": kept})
        self._print_old_files(printer.old_files)
        self._print_next_steps(first_node)

    def _check_site_is_separate(
        self, cloned_files: Mapping[str, Path | None], *, is_first: bool
    ) -> None:
        if old_urls := clone.check_site_is_separate(cloned_files, is_first=is_first):
            self.dialog.say(f"This machine has files from the site at {', '.join(old_urls)}.")
        if is_first:
            check_locations_are_own()

    def _confirm(self, effect: str) -> None:
        self.dialog.say(effect)
        self.dialog.confirm(
            f"Move the existing files aside and make {get_settings().node_id} part of a new site?"
        )

    def _print_old_files(self, paths: list[Path]) -> None:
        for path in paths:
            self.dialog.say(
                f"Old data was moved to {path}. Delete it once the new site is working."
            )

    def _print_next_steps(self, first_node: str) -> None:
        settings = get_settings()
        start = command("start", node=HERE)
        if settings.node_id not in settings.nodes:
            start = OWN_TOOLS.command("manage", "raftnode", "--follow", settings.nodes[first_node])
        self.dialog.say(
            "Make sure that this site has its own SECRET, ARCHIVE, broker and email settings. If "
            "both sites use the same SECRET, anyone with access to this site could join the "
            "original cluster."
        )
        self.dialog.say(f"Now start the raftnode with: {start}")

    def _check_options(self, first_node: str) -> None:
        """Validate the options, and set `options.all` if the source covers all databases."""
        options = self.options
        if options.file and options.as_of:
            raise UsageError("A clone has one source, so do not combine a backup with --as-of.")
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
                "ALIAS.sqlite3 file for each database. To create such a directory, make a backup "
                "of the whole original site."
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

    def _plan(
        self, cloned_files: Mapping[str, Path | None], directory: Path, printer: ClonePrinter
    ) -> NewClusterPlan:
        if self.options.file or self.options.as_of:
            return self._plan_from_backup_or_archive(directory, printer)
        if self.options.exclude:
            raise UsageError("--exclude requires a backup or --as-of.")
        clone.check_has_data(cloned_files)
        usable = {}
        for alias, path in cloned_files.items():
            if path is None or clone.is_corrupt_cache(alias, path):
                # This text is part of the released JSON output, so it must not be reworded.
                self.result[alias] = {"source": "nothing, since it is new"}
                self.dialog.say(f"Database {alias} has no usable file and will start empty.")
            else:
                usable[alias] = path
        reader = ClonedDiskReader(usable, directory, self.dialog)
        return plan_new_cluster(reader, list(usable), directory, printer, is_copy=True)

    def _plan_from_backup_or_archive(
        self, directory: Path, printer: ClonePrinter
    ) -> NewClusterPlan:
        aliases = self.source.aliases
        for alias in aliases:
            clone.check_can_connect(alias)
        reader = SourceReader(self.source, Scope.READ_SITE, aliases if self.options.all else ())
        for alias in self.aliases:
            if alias not in aliases:
                self.result[alias] = {"source": None}
                self.dialog.say(f"Database {alias} will start empty.")
        return plan_new_cluster(reader, aliases, directory, printer, is_copy=True)


class ClonedDiskReader:
    """Provides the databases that this machine's disk had when it was cloned."""

    def __init__(self, files: Mapping[str, Path], directory: Path, dialog: Dialog) -> None:
        self._files = files
        self._directory = directory
        self._dialog = dialog

    @contextmanager
    def open(self, alias: str, listener: SourceListener) -> Iterator[SourceFile]:
        """Yield a copy of a database, which includes the entries that it had not applied."""
        file = self._files[alias]
        path = self._directory / f"copy of {alias}"
        if error := clone.copy_cloned_database(alias, file, path, listener.step("Copying")):
            self._dialog.warn(f"The most recent writes to {alias} may be missing: {error}")
        yield SourceFile(path, str(file))
        remove_database(path)


class ClonePrinter(RestorePrinter):
    """The `RestoreListener` implementation for a copy of a site."""

    def __init__(self, dialog: Dialog, results: dict[str, dict[str, Any]]) -> None:
        super().__init__(dialog, results, all_databases=True, undo_needs_database=True)
        self.old_files: list[Path] = []

    def database_started(self, alias: str) -> None:
        self.results[alias] = {}

    def new_database_previewed(self, preview: DatabasePreview, removed_work: list[str]) -> None:
        self.results[preview.alias]["source"] = preview.source_name
        self._dialog.say(f"Database {preview.alias} will be created from {preview.source_name}.")
        for message in removed_work:
            self._dialog.warn(message)

    def files_set_aside(self, paths: list[Path]) -> None:
        self.old_files = paths

    def database_created(self, alias: str, index: int) -> None:
        pass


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
