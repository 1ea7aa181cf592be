"""`raftdjango clone`: create an independent site from another site's data."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdjango.cli import restoring
from raftdjango.cli.arguments import (
    ARCHIVE,
    EXCLUDE,
    JSON,
    NEWEST_FILES,
    RUN,
    STORAGE,
    TIME_EXAMPLES,
    TIMELINE,
    YES,
    Argument,
    reject_repeated_options,
)
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import STOPS_SERVICES, Operation
from raftdjango.cli.text.restore import RestorePrinter, print_uploads
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.hosting.over_ssh.import_files import find_files
from raftdjango.hosting.over_ssh.importing import upload_all
from raftdjango.node.applier import remove_database
from raftdjango.ops import clone
from raftdjango.ops.backups.catalog import ChoiceRequired
from raftdjango.ops.backups.storage import find_storage
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.repair.recover import node_stopped
from raftdjango.ops.restore.backup_files import format_choice, with_default_location
from raftdjango.ops.restore.plan import NewClusterPlan, plan_new_cluster
from raftdjango.ops.restore.procedure import start_new_cluster
from raftdjango.ops.restore.source import SourceFile, SourceReader
from raftdjango.ops.site_databases import check_exclusions
from raftdjango.ops.site_locations import check_locations_are_own
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.resolver import Scope
from raftdjango.utils.advice import HERE, OWN_TOOLS, command, instruction

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Iterator, Mapping

    from raftdjango.cli.context import Context
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.preview import DatabasePreview
    from raftdjango.ops.restore.request import Source

NODE_RUNNING_MESSAGE = (
    "Nothing was changed because the raftnode or another command is running on this machine. To "
    "move this machine from its current site to a new site, stop the raftnode and run this "
    "command again."
)
SINGLE_DATABASE_SOURCE = (
    "A backup file, a timeline or a log index applies to a single database, but the project has "
    "several. Specify a time, or a directory that contains an ALIAS.sqlite3 file for each "
    "database. To create such a directory, make a backup of the whole original site."
)
_FIRST = Argument(
    "--first",
    metavar="ID",
    help="Node that provides the data to the other nodes. Defaults to the node with the lowest ID "
    "in NODES.",
)
_REQUIREMENTS = {
    "archive": ("--as-of", ["as_of"]),
    "timeline": ("--as-of", ["as_of"]),
    "storage": ("a file name or --run", ["file", "run", "newest_files"]),
    "exclude": ("a backup or --as-of", ["file", "run", "newest_files", "as_of"]),
}


class Clone(Operation):
    name = "clone"
    examples = ("raftdjango clone --site staging --node n1 --as-of latest --archive production",)
    description = (
        "Makes a machine part of a new site that has its own identity and a copy of another "
        "site's data. Run the same command for every machine of the new site. The command applies "
        f"to all databases, and preserves the files that it replaces. {STOPS_SERVICES}"
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            metavar="FILE",
            help="Backup file or directory to clone from. Defaults to the machine's own files.",
        ),
        _FIRST,
        RUN,
        NEWEST_FILES,
        EXCLUDE,
        Argument(
            "--as-of",
            nargs="+",
            metavar="POINT",
            help=f'Read the archive as of "latest", a log index, or a time like {TIME_EXAMPLES}.',
        ),
        ARCHIVE,
        TIMELINE,
        STORAGE,
        YES,
    )
    accepts_database = False
    works_on_replica = True
    interrupt_message = "Run the command again to finish cloning."

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        reject_repeated_options(parser)
        super().add_arguments(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        super().check(options)
        restoring.reject_empty(options, "as_of", "run")
        if options.as_of and (options.file or options.run or options.newest_files):
            raise UsageError("A clone has one source, so do not combine a backup with --as-of.")
        _check_requirements(vars(options))

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        session = context.session
        reads_backup = session.nodes == [options.first or min(session.config.nodes)]
        if options.file is None or options.storage or not reads_backup:
            context.repair_machine()
            return
        words = [word for item in (_FIRST, EXCLUDE, JSON) for word in item.format(options)]
        context.repair_machine([*_upload(options, context), *words])

    def run(self) -> None:
        settings = get_settings()
        dialog = self.dialog
        first_node = self.options.first or min(settings.nodes)
        is_first = settings.node_id == first_node
        _check_nodes(first_node)
        source = _parse_source(self.options)
        printer = ClonePrinter(dialog, self.result)
        with node_stopped(NODE_RUNNING_MESSAGE), clone.work_directory() as directory:
            cloned_files = {alias: clone.find_cloned_database(alias) for alias in self.aliases}
            if old_urls := clone.check_site_is_separate(cloned_files, is_first=is_first):
                dialog.say(f"This machine has files from the site at {', '.join(old_urls)}.")
            if is_first:
                check_locations_are_own()
                if source.file or source.as_of:
                    plan = plan_copy(source, directory, printer, *_FIRST.format(self.options))
                else:
                    plan = self._plan_from_disk(cloned_files, directory, printer)
                print_uploads(dialog, plan.findings.uploads)
                self._confirm(f"Node {settings.node_id} will start the new site with this data.")
                start_new_cluster(plan, printer)
            else:
                self._confirm(
                    f"Node {settings.node_id} will receive all data from {first_node}, so run this "
                    f"command on {first_node} too. If the data is on a different node, specify "
                    "that node with --first on every machine."
                )
                printer.files_set_aside(clone.replace_files({}))
        kept = list(map(str, printer.old_files))
        dialog.report({"first": first_node, "databases": self.result, "kept": kept})
        for path in kept:
            dialog.say(f"Old data was moved to {path}. Delete it once the new site is working.")
        self._print_next_steps(first_node)

    def _confirm(self, effect: str) -> None:
        self.dialog.say(effect)
        self.dialog.confirm(
            f"Move the existing files aside and make {get_settings().node_id} part of a new site?"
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

    def _plan_from_disk(
        self, cloned_files: Mapping[str, Path | None], directory: Path, printer: ClonePrinter
    ) -> NewClusterPlan:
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


def _check_requirements(values: dict[str, Any]) -> None:
    for name, (description, needed) in _REQUIREMENTS.items():
        if values[name] and not any(map(values.get, needed)):
            raise UsageError(f"--{name} requires {description}.")


def _parse_source(options: Namespace) -> Source:
    check_exclusions(options.exclude)
    source = restoring.make_source(options, options.file)
    # Only the first node reads the backup, but every node should reject the same options.
    if len(source.aliases) > 1 and (source.timeline or parse_index(source.as_of or "") is not None):
        raise UsageError(SINGLE_DATABASE_SOURCE)
    return with_default_location(source)


def _upload(options: Namespace, context: Context) -> list[str]:
    """Upload the backup that the operator has named, and return the arguments that select it."""
    path = local_path(options.file)
    if options.run or not path.exists():
        on_machine = instruction("raftctl", "clone", options.file, node=options.machine)
        raise UsageError(
            f"{path} is not a single backup on this computer. If the backup is on the machine, "
            f"stop that machine, and {on_machine} with your other options."
        )
    source = _parse_source(options)
    files = find_files(source) if path.is_dir() else {source.aliases[0]: path}
    machine = context.session.choose(context.session.machines())
    directory = upload_all(machine, files, context.terminal)
    return [directory, "--newest-files"] if path.is_dir() else [f"{directory}/{path.name}"]


def plan_copy(
    source: Source, directory: Path, printer: ClonePrinter, *kept_arguments: str
) -> NewClusterPlan:
    """Build a new cluster's databases from a backup or an archive, without its pending work."""
    aliases = source.aliases
    is_file, is_directory = _inspect_backup(source)
    if is_file and len(aliases) > 1:
        raise UsageError(SINGLE_DATABASE_SOURCE)
    for alias in aliases:
        clone.check_can_connect(alias)
    try:
        covers_site = is_directory or len(aliases) > 1
        reader = SourceReader(source, Scope.READ_SITE, aliases if covers_site else ())
        for alias in replicated_aliases():
            if alias not in aliases:
                printer.database_omitted(alias)
        return plan_new_cluster(reader, aliases, directory, printer, is_copy=True)
    except ChoiceRequired as error:
        raise OperationAborted(format_choice(error, Clone.name, source, *kept_arguments)) from None


def _inspect_backup(source: Source) -> tuple[bool, bool]:
    """Return `(is_file, is_directory)` for the backup that a source names."""
    name = source.file
    if not name:
        return False, False
    if source.run or source.newest_files:
        return False, True
    if source.storage is None:
        return Path(name).is_file(), Path(name).is_dir()
    # Object storage has no real directories, so look for the files of the databases instead.
    storage = find_storage(source.storage)
    if any(storage.exists(f"{Path(name, alias)}.sqlite3") for alias in replicated_aliases()):
        return False, True
    return storage.exists(name), False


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
        super().__init__(dialog, results, all_databases=True)
        self.old_files: list[Path] = []

    def database_started(self, alias: str) -> None:
        self.results[alias] = {}

    def database_omitted(self, alias: str) -> None:
        self.results[alias] = {"source": None}
        self._dialog.say(f"Database {alias} will start empty.")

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
