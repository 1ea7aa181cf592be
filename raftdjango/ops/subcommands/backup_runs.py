"""The `backups` subcommand, and the options with which `restore` and `clone` select a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.conf import backed_up_aliases, get_settings
from raftdjango.fileio.locations import is_alias
from raftdjango.messages.advice import (
    HERE,
    OWN_TOOLS,
    command,
    reader,
)
from raftdjango.ops.arguments import Argument
from raftdjango.ops.autobackup.retention import find_permanent
from raftdjango.ops.backups.catalog import LATEST, Catalog, format_backup_time
from raftdjango.ops.backups.manifest import CLUSTER_ID_DIGITS, local_cluster_id
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.subcommands.archive_range import show_archive_range, show_other_timelines
from raftdjango.ops.subcommands.backup_text import format_backup_age
from raftdjango.ops.subcommands.formatting import format_table
from raftdjango.ops.subcommands.operation import NOTHING_CHANGED, Operation
from raftdjango.ops.text.times import local_time

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable

    from raftdjango.ops.backups.catalog import ChoiceRequired
    from raftdjango.ops.backups.manifest import Backup as Run

_REPEATED_FLAGS = ("hold_tasks", "skip_conflicts", "trust_migrations", "dry_run")
"""The flags that a suggested command keeps. It never has `--yes`, because its data is different."""


def default_to_backups_setting(options: Namespace) -> None:
    """Set `options.file` and `options.storage` if the operator has not named a directory."""
    if options.file is not None:
        return
    if options.storage is None:
        where = get_settings().backups
        if not where:
            raise UsageError(
                "Specify the directory of the backups or --storage, because "
                "RAFTDJANGO['BACKUPS'] is not set."
            )
        if not is_alias(where):
            options.file = str(where)
            return
        options.storage = where
    options.file = "."


def format_choice(error: ChoiceRequired, subcommand: str, options: Namespace) -> str:
    """Return the error's message, followed by a command for each alternative."""
    repeated = _repeated_arguments(vars(options))
    if subcommand == "restore" and options.all:
        repeated.insert(0, "--all")
    lines = [str(error)]
    for introduction, arguments in error.alternatives:
        lines += [introduction, _command(subcommand, options, *repeated, *arguments)]
    lines += ["To list all backups, run:", _command(ListBackups.name, options)]
    return "\n".join(lines)


def _repeated_arguments(values: dict[str, Any]) -> list[str]:
    words = [f"--{flag.replace('_', '-')}" for flag in _REPEATED_FLAGS if values.get(flag)]
    for option in ("database", "first"):
        if values.get(option):
            words += [f"--{option}", values[option]]
    for alias in values["exclude"]:
        words += ["--exclude", alias]
    if values.get("missing_rows"):
        words += ["--missing-rows", *values["missing_rows"]]
    return words


def _command(subcommand: str, options: Namespace, *arguments: str) -> str:
    if reader() is not OWN_TOOLS and _has_site_spelling(subcommand, options):
        return _site_command(subcommand, options, *(word for word in arguments if word != "--all"))
    words = [subcommand]
    if options.storage is None or options.file != ".":
        words.append(options.file)
    if options.storage is not None:
        words += ["--storage", options.storage]
    return "    " + command("raftctl", *words, *arguments, node=HERE)


def _has_site_spelling(subcommand: str, options: Namespace) -> bool:
    """Return whether the console script's command reads the same backups and databases."""
    values = vars(options)
    if subcommand == "clone" or not (values.get("all", True) or values.get("missing_rows")):
        return False
    where = str(get_settings().backups)
    return (options.file, options.storage) in {(where, None), (".", where)}


def _site_command(subcommand: str, options: Namespace, *arguments: str) -> str:
    settings = get_settings()
    node = None
    if options.storage is None and len(settings.nodes) > 1:
        node = settings.node_id  # The other machines may not share the directory.
    if subcommand == "backups":
        return "    " + command("backups", *arguments, node=node)
    run = [] if "--run" in arguments else ["--run", LATEST]
    return "    " + command("restore", *arguments, *run, node=node)


class ListBackups(Operation):
    name = "backups"
    help = "List the backup runs that can be restored."
    description = (
        "Lists the backup runs in a directory or a storage, oldest first. The command downloads no "
        "backups, and does not require a running cluster."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            metavar="DIRECTORY",
            help="Directory that contains the backups. Defaults to the BACKUPS setting.",
        ),
        Argument("--storage", metavar="ALIAS", help="Alias of the storage in STORAGES to list."),
        Argument(
            "--overview",
            action="store_true",
            help="Also show the period that the archive covers, as 'raftdjango backups' does.",
        ),
    )
    accepts_database = False
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    def run(self) -> None:
        if self.options.overview:
            self._show_overview()
            return
        is_site_location = self.options.file is None and self.options.storage is None
        runs = self._list_runs()
        if runs:
            self.dialog.say(
                "To preview a restore, replace RUN with a date or a name in this command:"
            )
            self.dialog.say(_command("restore", self.options, "--all", "--run", "RUN", "--dry-run"))
        if is_site_location:
            try:
                self.result["other_timelines"] = show_other_timelines(self.dialog)
            except OperationAborted as error:
                self.dialog.warn(str(error))  # The backups matter all the more without an archive.
        self.dialog.report(self.result)

    def _list_runs(self) -> list[Run]:
        """Display the runs, and add them to the result."""
        options = self.options
        default_to_backups_setting(options)
        catalog = Catalog.open(options.file, options.storage)
        runs = catalog.backups()
        permanent = self._find_permanent(runs, catalog)
        self.result["runs"] = [_run_json(run, is_permanent=run in permanent) for run in runs]
        if not runs:
            self.dialog.say(f"No backups were found in {catalog.location.label}.")
            return runs
        rows = [_table_row(run, is_permanent=run in permanent) for run in runs]
        self.dialog.say(format_table(["time", "age", "run", "contents"], rows))
        if permanent:
            self.dialog.say(
                "This cluster will never delete the runs that are marked 'never expires'. Delete "
                "their files once you no longer need them, unless another site owns them."
            )
        self._offer_other_clusters(runs)
        return runs

    def _find_permanent(self, runs: list[Run], catalog: Catalog) -> list[Run]:
        """Return the runs that this cluster never deletes. An empty machine cannot tell."""
        cluster_id = local_cluster_id()
        if cluster_id is None:
            return []
        return find_permanent(runs, cluster_id)

    def _offer_other_clusters(self, runs: list[Run]) -> None:
        newest_by_cluster = {run.cluster: run for run in _complete(runs)}
        for cluster, run in newest_by_cluster.items():
            if _is_other_cluster(cluster):
                self.dialog.say(
                    f"The runs that end with {cluster} are from another cluster, such as this site "
                    "before a recovery. To restore the newest complete one, run:"
                )
                self._offer(run)

    def _offer(self, run: Run) -> None:
        self.dialog.say(_command("restore", self.options, "--all", "--run", run.name))

    def _show_overview(self) -> None:
        """Show the backups and the archive. If either cannot be read, the other matters more."""
        failures = []
        parts: dict[str, Callable[[], object]] = {
            "runs": self._show_runs,
            "archive": lambda: show_archive_range(self.dialog),
            "other_timelines": lambda: show_other_timelines(self.dialog),
        }
        for key, show in parts.items():
            self.result[key] = None
            try:
                self.result[key] = show()
            except OperationAborted as error:
                failures.append(str(error))
        self.dialog.report(self.result)
        if failures:
            raise OperationAborted("\n".join(failures))

    def _show_runs(self) -> object:
        self.dialog.say("")
        if not any([get_settings().backups, self.options.file, self.options.storage]):
            self.dialog.say(
                "The site makes no daily backups, because RAFTDJANGO['BACKUPS'] is not set. To "
                f"download a backup now, run: {command('backup', 'DIRECTORY')}"
            )
            return []
        complete = _complete(self._list_runs())
        if own := [run for run in complete if not _is_other_cluster(run.cluster)]:
            whose = "the" if own == complete else "this cluster's"
            self.dialog.say(f"To restore {whose} newest complete backup, run:")
            self._offer(own[-1])
        return self.result["runs"]


def _complete(runs: list[Run]) -> list[Run]:
    return [run for run in runs if not run.missing(backed_up_aliases())]


def _is_other_cluster(cluster: str) -> bool:
    """Return whether the id in a run's name is known to differ from this machine's cluster's."""
    cluster_id = local_cluster_id()
    if cluster_id is None or not cluster.strip("0"):
        return False
    return cluster != cluster_id.hex()[:CLUSTER_ID_DIGITS]


def _table_row(run: Run, *, is_permanent: bool) -> list[str]:
    missing = run.missing(backed_up_aliases())
    contents = f"missing {', '.join(missing)}" if missing else "complete"
    subdirectory = run.directory
    if subdirectory and not run.name.startswith(subdirectory):
        contents += f" (in {subdirectory})"
    if is_permanent:
        contents += "; never expires"
    age = format_backup_age(run.time_ms, is_known=run.is_time_known)
    return [format_backup_time(run.time_ms), age, run.name, contents]


def _run_json(run: Run, *, is_permanent: bool) -> dict[str, Any]:
    return {
        "name": run.name,
        "time": local_time(run.time_ms).isoformat(),
        "is_time_known": run.is_time_known,
        "missing": run.missing(backed_up_aliases()),
        "never_expires": is_permanent,
        "files": {alias: file.name for alias, file in run.files.items()},
    }
