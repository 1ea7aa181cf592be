"""`raftdjango backups`, which lists everything that the site can be restored from."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import NOTHING_CHANGED, Operation
from raftdjango.conf import backed_up_aliases, get_settings, group_of
from raftdjango.formats.archive import ArchiveError, open_archive
from raftdjango.formats.archive.reader import has_data, main_group
from raftdjango.ops.autobackup.retention import find_permanent
from raftdjango.ops.backups.catalog import (
    Catalog,
    default_location,
    format_backup_age,
    format_backup_time,
)
from raftdjango.ops.backups.manifest import local_cluster_id, short_id
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.restore.backup_files import format_command
from raftdjango.ops.restore.request import Source
from raftdjango.ops.text.tables import format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.ops.timelines.local_cluster import own_timeline
from raftdjango.ops.timelines.resolver import Scope, TimelineResolver
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable

    from raftdjango.cli.context import Context
    from raftdjango.formats.archive.timeline import Span, Timeline
    from raftdjango.ops.backups.manifest import Backup
    from raftdjango.ops.dialog import Dialog


class Backups(Operation):
    name = "backups"
    examples = ("raftdjango backups",)
    description = (
        "Lists the site's daily backups and the period that its archive covers, with the commands "
        "that restore them. The command downloads no backups, and needs no running cluster."
    )
    arguments = (
        Argument(
            "directory",
            nargs="?",
            metavar="DIRECTORY",
            help="List only the backups in this directory, instead of the BACKUPS location.",
        ),
        Argument(
            "--storage",
            metavar="ALIAS",
            help="List only the backups in this storage in STORAGES, or in DIRECTORY within it.",
        ),
    )
    accepts_database = False
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if options.directory is not None and options.storage is None:
            raise UsageError(
                "The site's machines cannot list a directory on this computer. To list a "
                "directory on a machine, run: "
                f"{command('manage', 'raftctl', 'backups', options.directory)}"
            )
        context.run_on_machine()

    def run(self) -> None:
        """Show each part even if another cannot be read, because it then matters all the more."""
        parts: dict[str, Callable[[], object]] = {"runs": self._show_backups}
        if self._is_site_location:
            parts["archive"] = lambda: show_archive_range(self.dialog)
            parts["other_timelines"] = lambda: show_other_timelines(self.dialog)
        failures = []
        for key, show in parts.items():
            self.result[key] = None
            try:
                self.result[key] = show()
            except OperationAborted as error:
                failures.append(str(error))
        self.dialog.report(self.result)
        if failures:
            raise OperationAborted("\n".join(failures))

    @property
    def _is_site_location(self) -> bool:
        return self.options.directory is None and self.options.storage is None

    def _show_backups(self) -> list[dict[str, Any]]:
        if self._is_site_location and not get_settings().backups:
            self.dialog.say(
                "The site makes no daily backups, because RAFTDJANGO['BACKUPS'] is not set. To "
                f"download a backup now, run: {command('backup', 'DIRECTORY')}"
            )
            return []
        directory = self.options.directory
        if directory is not None and self.options.storage is None:
            directory = str(local_path(directory))
        directory, storage = default_location(directory, self.options.storage)
        catalog = Catalog.open(directory, storage)
        backups = catalog.backups()
        if not backups:
            self.dialog.say(f"No backups were found in {catalog.location.label}.")
            return []
        cluster_id = local_cluster_id()
        # An empty machine cannot tell which backups its site would delete.
        permanent = find_permanent(backups, cluster_id) if cluster_id else []
        self._show_table(backups, permanent)
        self._offer_restores(backups, cluster_id, Source(file=directory, storage=storage))
        return [_to_json(backup, is_permanent=backup in permanent) for backup in backups]

    def _show_table(self, backups: list[Backup], permanent: list[Backup]) -> None:
        rows = [_table_row(backup, is_permanent=backup in permanent) for backup in backups]
        self.dialog.say(format_table(["time", "age", "run", "contents"], rows))
        if permanent:
            self.dialog.say(
                "This cluster will never delete the backups that are marked 'never expires'. "
                "Delete their files once you no longer need them, unless another site owns them."
            )

    def _offer_restores(
        self, backups: list[Backup], cluster_id: bytes | None, source: Source
    ) -> None:
        """Show the command for each cluster's newest complete backup."""
        newest = {
            _other_cluster(backup, cluster_id): backup
            for backup in backups
            if not backup.missing(backed_up_aliases())
        }
        for cluster, backup in sorted(newest.items(), reverse=True):
            if cluster:
                self.dialog.say(
                    f"The backups that end with {cluster} are from another cluster, such as this "
                    "site before a recovery. To restore the newest complete one, run:"
                )
            else:
                whose = "the" if len(newest) == 1 else "this cluster's"
                self.dialog.say(f"To restore {whose} newest complete backup, run:")
            self.dialog.say(format_command("restore", source, "--all", "--run", backup.name))


def _other_cluster(backup: Backup, cluster_id: bytes | None) -> str:
    """Return the cluster of a backup that is known to be foreign, or else an empty string."""
    if cluster_id is None or not backup.cluster.strip("0"):
        return ""
    return "" if backup.cluster == short_id(cluster_id) else backup.cluster


def _table_row(backup: Backup, *, is_permanent: bool) -> list[str]:
    missing = backup.missing(backed_up_aliases())
    contents = f"missing {', '.join(missing)}" if missing else "complete"
    if not backup.name.startswith(backup.directory):
        contents += f" (in {backup.directory})"
    if is_permanent:
        contents += "; never expires"
    age = format_backup_age(backup.time_ms, is_known=backup.is_time_known)
    return [format_backup_time(backup.time_ms), age, backup.name, contents]


def _to_json(backup: Backup, *, is_permanent: bool) -> dict[str, Any]:
    return {
        "name": backup.name,
        "time": local_time(backup.time_ms).isoformat(),
        "is_time_known": backup.is_time_known,
        "missing": backup.missing(backed_up_aliases()),
        "never_expires": is_permanent,
        "files": {alias: file.name for alias, file in backup.files.items()},
    }


def show_archive_range(dialog: Dialog) -> list[dict[str, Any]]:
    """Display the ranges of restore points, and return them for the JSON output."""
    dialog.say("")
    if not get_settings().archive:
        dialog.say("The site has no archive, because RAFTDJANGO['ARCHIVE'] is not set.")
        return []
    spans = [(alias, span) for alias in backed_up_aliases() for span in _spans(alias)]
    rows = [[alias, format_time(span.first_ms), format_time(span.last_ms)] for alias, span in spans]
    dialog.say("The archive has these restore points:")
    dialog.say(format_table(["database", "earliest", "latest write"], rows))
    dialog.say(f"To restore the site as of a time, run:\n    {command('restore', 'TIME')}")
    dialog.say(f"To find and undo a single mistake, run:\n    {command('history')}")
    return [_span_json(alias, span) for alias, span in spans]


def show_other_timelines(dialog: Dialog) -> list[dict[str, Any]]:
    """Display the restore points that other clusters have left, and return them for the JSON."""
    if not get_settings().archive:
        return []
    try:
        timelines = {alias: _other_timelines(alias) for alias in backed_up_aliases()}
        restorable = _restorable_sites(timelines)
    except (OperationAborted, ArchiveError) as error:
        raise OperationAborted(
            f"The archive's other timelines cannot be listed. {error}"
        ) from error
    spans = [
        (alias, timeline.name, span)
        for alias, others in timelines.items()
        for timeline in others
        for span in timeline.spans()
    ]
    if spans:
        _show_spans_of_timelines(dialog, spans)
    for timeline in restorable:
        dialog.say(
            f"To restore the site that was last archived at {format_time(timeline.times()[1])}, "
            "run the following command, which replaces all current data. For an earlier point, "
            "replace 'latest' with a time."
        )
        dialog.say(f"    {_restore_command(timeline)}")
    return [_span_json(alias, span) | {"timeline": name} for alias, name, span in spans]


def _show_spans_of_timelines(dialog: Dialog, spans: list[tuple[str, str, Span]]) -> None:
    rows = [
        [alias, format_time(span.first_ms), format_time(span.last_ms), name]
        for alias, name, span in spans
    ]
    dialog.say("")
    dialog.say(
        "The following restore points are from other clusters, such as this site before a "
        "recovery. They never expire, unless their own cluster is still running. Delete a "
        "timeline's directory from the archive once you no longer need it, but not before this "
        "site has restore points of its own in every database."
    )
    dialog.say(format_table(["database", "earliest", "latest write", "timeline"], rows))


def _other_timelines(alias: str) -> list[Timeline]:
    archive = open_archive(group_of(alias))
    timelines = archive.timelines()
    own = own_timeline(alias, archive, timelines)
    return [timeline for timeline in timelines if timeline is not own]


def _restorable_sites(timelines: dict[str, list[Timeline]]) -> list[Timeline]:
    """Return the main database's timelines that have data. Each identifies a whole site."""
    aliases = {group_of(alias): alias for alias in timelines}
    main_timelines = timelines[aliases[main_group(aliases)]]
    return [item for item in main_timelines if item.is_reachable(item.end.last) and has_data(item)]


def _restore_command(timeline: Timeline) -> str:
    return command("restore", "latest", "--timeline", timeline.name)


def _span_json(alias: str, span: Span) -> dict[str, Any]:
    return {
        "database": alias,
        "since": local_time(span.first_ms).isoformat(),
        "until": local_time(span.last_ms).isoformat(),
    }


def _spans(alias: str) -> list[Span]:
    try:
        selector = TimelineResolver(Scope.DATABASE).timelines(alias, open_archive(group_of(alias)))
        return [span for timeline in selector.timelines for span in timeline.spans()]
    except (OperationAborted, ArchiveError) as error:
        raise OperationAborted(f"The archive of {alias} cannot be listed. {error}") from error
