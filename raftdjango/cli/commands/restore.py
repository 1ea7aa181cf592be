"""The command `restore`: its options, and the one request that they stand for.

In release 0.9, `raftdjango restore` meant the whole site, and `raftctl restore` meant one database.
A command line keeps its meaning if only one of them accepted it. Any other is an error that shows
both meanings, because a guess could discard the writes of databases that were not meant.
"""

from __future__ import annotations

import json
import os
import re
from argparse import SUPPRESS
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.cli import arguments, restoring
from raftdjango.cli.arguments import Argument, reject_repeated_options
from raftdjango.cli.command import local_path
from raftdjango.cli.operation import Operation
from raftdjango.cli.removed import Removed, describe_replaced
from raftdjango.conf import backed_up_aliases, main_alias
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.backups.catalog import ChoiceRequired
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.release_fit import find_release_problems
from raftdjango.ops.restore import outcome
from raftdjango.ops.restore.backup_files import format_choice
from raftdjango.ops.restore.request import RestoreRequest
from raftdjango.ops.site_databases import check_exclusions
from raftdjango.ops.text.times import is_system_log_time, parse_index
from raftdjango.ops.timelines.restore_points import parse_target
from raftdjango.utils.advice import COMPUTER, command

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import Source

_FOR_MISSING_ROWS = ["skip_conflicts", "trust_migrations", "empty_cache", "keep_cache"]
_FOR_FULL_RESTORES = ["all", "undo", "dismiss", "hold_tasks", "run_tasks", "env_file", "copied"]
_INCOMPATIBLE = {
    "missing_rows": _FOR_FULL_RESTORES,
    "empty_cache": ["keep_cache"],
    "undo": ["exclude", "database"],
    "dismiss": ["env_file", "copied"],
    "dry_run": ["env_file", "copied"],
}
_REPLACED_BY_UNDO = ["--deleted-by", "--updated-by", "--columns", "--include-rewritten"]
_FILE_NAME = re.compile(r"20\d\d-?[01]\d-?[0-3]\d(\D\S*)?|(?!latest|now)[a-z]+", re.IGNORECASE)
"""The restore points after which a script may name its backups. It must fail if one is missing."""


class Restore(Operation):
    name = "restore"
    examples = (
        'raftdjango restore "10 minutes ago"',
        "raftdjango restore 14:02 --missing-rows shop.Order",
        "raftdjango restore --run 2026-12-26",
        "raftdjango restore latest --env-file ~/mysite.env",
    )
    description = (
        "Returns the whole site, including its uploads, to a point in time or a daily backup. The "
        "command shows a preview, asks for confirmation, pauses the site, and prints how to undo "
        "the restore. If you manage the site's services yourself, it asks you to stop them. On "
        "empty servers, it also deploys the site.\n\n"
        "With --missing-rows, it restores only deleted rows and their uploads, and keeps later "
        "writes. To take back one request, use the undo command instead."
    )
    arguments = (
        Argument(
            "source",
            nargs="*",
            metavar="POINT|FILE",
            help=f'"latest", a log index, a time such as {arguments.TIME_EXAMPLES}, or the backup '
            "of one database. The default time zone is the site's TIME_ZONE.",
        ),
        Argument("--as-of", nargs="+", metavar="POINT", help="Another way to give the point."),
        Argument(
            "--all",
            action="store_true",
            help="Restore all databases. FILE is then a directory of backups.",
        ),
        arguments.STORAGE,
        arguments.RUN,
        arguments.ARCHIVE,
        arguments.TIMELINE,
        Argument(
            "--undo",
            nargs="+",
            default=[],
            metavar="POINT",
            help="Undo an earlier restore. Copy these arguments from its output.",
        ),
        Argument(
            "--dismiss",
            metavar="TIMELINE",
            help="Restore nothing, and stop reporting that the site is missing this timeline's "
            "writes. Copy the name from the status. Separate several names with commas.",
        ),
        Argument("--dry-run", action="store_true", help="Show the preview, and change nothing."),
        Argument(
            "--missing-rows",
            nargs="+",
            default=[],
            metavar="TABLE",
            help="Restore only the rows that were deleted from these tables or models, together "
            "with their child rows, and keep all later writes.",
        ),
        Argument(
            "--skip-conflicts",
            action="store_true",
            help="With --missing-rows, skip rows that cannot be restored.",
        ),
        Argument(
            "--trust-migrations",
            action="store_true",
            help="With --missing-rows, assume that the data migrations applied since the backup "
            "either do not touch these tables or convert each row independently of other rows.",
        ),
        Argument(
            "--empty-cache",
            action="store_true",
            help="Empty the cache after restoring rows. --yes does not allow that.",
        ),
        Argument(
            "--keep-cache",
            action="store_true",
            help="Keep the cache after restoring rows.",
        ),
        Argument("--if-empty", action="store_true", help=SUPPRESS),  # For `raftdjango run`.
        Argument("--request", help=SUPPRESS),  # For the operator's computer.
    )
    timeout_s = 30.0
    default_databases = "No other database is restored, unless you add --all."
    interrupt_message = restoring.INTERRUPT_MESSAGE

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        reject_repeated_options(parser)
        super().add_arguments(parser)
        restoring.add_arguments(parser)
        for option in _REPLACED_BY_UNDO:
            message = describe_replaced(f"restore {option}", "raftdjango undo")
            parser.add_argument(option, nargs="*", action=Removed, const=message, help=SUPPRESS)

    @classmethod
    def check(cls, options: Namespace) -> None:
        if not options.request:
            _check_source_options(options)
            _check_combinations(vars(options))

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        request = parse_request(options)
        _check_can_upload(request.source)
        _warn_about_other_databases(request, options, context.terminal)
        restoring.restore_from_computer(
            request, restoring.deploy_request(options), options, context
        )

    def run_in_terminal(self) -> None:
        options = self.options
        if options.request:
            request = RestoreRequest.from_json(options.request)
            restore = restoring.restore_for_computer
        else:
            restoring.reject_ssh_options(options)
            request = parse_request(options)
            _warn_about_other_databases(request, options, self.dialog)
            restore = restoring.restore_here
        try:
            restore(request, self.dialog)
        except ChoiceRequired as error:
            message = format_choice(error, self.name, request.source, *_kept_arguments(request))
            raise OperationAborted(message) from None


def _warn_about_other_databases(
    request: RestoreRequest, options: Namespace, dialog: Dialog
) -> None:
    is_implied = request.source.file and not (request.all_databases or options.database)
    if is_implied and len(backed_up_aliases()) > 1 and options.verbosity >= 1:
        dialog.warn(
            f"This command applies only to database {request.alias}. To select another database, "
            "use --database."
        )


# Options


def _check_source_options(options: Namespace) -> None:
    # Ignoring an unset shell variable would restore something else.
    if not all(map(str.strip, options.source)):
        raise UsageError("The restore point or file must not be empty.")
    restoring.reject_empty(options, "as_of", "run", "archive", "storage", "dismiss", "database")
    has_backup = options.source or options.run or options.newest_files
    if sum(map(bool, [has_backup, options.as_of, options.undo, options.dismiss])) != 1:
        raise UsageError(
            'Specify exactly one of the following: a restore point such as "10 minutes ago", a '
            "file, --run, --undo or --dismiss. The point or file must come before --missing-rows."
        )
    if options.storage and not has_backup:
        raise UsageError("--storage requires a file name or --run.")


def _check_combinations(values: dict[str, Any]) -> None:
    for name in _FOR_MISSING_ROWS:
        if values[name] and not values["missing_rows"]:
            raise UsageError(f"{_flag(name)} requires --missing-rows.")
    for name, others in _INCOMPATIBLE.items():
        for other in filter(values.get, others if values[name] else ()):
            raise UsageError(f"{_flag(name)} cannot be combined with {_flag(other)}.")


def _flag(name: str) -> str:
    return "--env" if name == "copied" else f"--{name.replace('_', '-')}"


def parse_request(options: Namespace) -> RestoreRequest:
    """Return the request that the options stand for, or raise `UsageError`."""
    check_exclusions(options.exclude)
    source = _parse_source(options)
    _check_needs_archive(options, source)
    # A single file has no uploads to offer.
    has_other_databases = source.file is None or source.run is not None or source.newest_files
    has_cache_answer = options.empty_cache or options.keep_cache
    request = restoring.make_request(
        options,
        source,
        undo_points=tuple(options.undo),
        dismissed_timelines=options.dismiss,
        dry_run=options.dry_run,
        missing_rows=tuple(options.missing_rows),
        skip_conflicts=options.skip_conflicts,
        trust_migrations=options.trust_migrations,
        empties_cache=options.empty_cache if has_cache_answer else None,
        is_automatic=options.if_empty,
    )
    if request.selects_rows:
        request = replace(request, includes_uploads=has_other_databases)
    elif not options.dismiss:
        request = replace(request, all_databases=_covers_site(options, source))
    if options.exclude and not (request.all_databases or request.includes_uploads):
        raise UsageError("--exclude requires --all.")
    return request


def _parse_source(options: Namespace) -> Source:
    text = " ".join(options.source).strip()
    if text and (options.storage is not None or _is_path(text, options)):
        return restoring.make_source(options, text)
    return restoring.make_source(options, None, point=text)


def _is_path(text: str, options: Namespace) -> bool:
    """Return whether the positional argument is a path, and not a restore point."""
    path = local_path(text)
    is_explicit = text.startswith(("/", "./", "../", "~"))
    if options.all or options.run or options.newest_files:
        # Of several empty machines, only the first needs to have the directory.
        if not (is_explicit or os.path.exists(path) or _explain_invalid_point(text)):  # noqa: PTH110
            raise UsageError(
                f"{path} does not exist. With --all, --run or --newest-files, the argument is a "
                "directory of backups. To use a restore point, omit those options."
            )
        return True
    if any(path.glob("*.sqlite3")):
        raise UsageError(
            f"{text} is a backup on this computer. To restore it, run: "
            f"{command('import', text, '--replace')}"
        )
    return is_explicit or _is_file_name(text, is_raftctl=options.is_raftctl)


def _is_file_name(text: str, *, is_raftctl: bool) -> bool:
    is_file = os.path.isfile(local_path(text))  # noqa: PTH113 - The directory may be private.
    if reason := _explain_invalid_point(text):
        if is_file or is_raftctl:
            return True
        raise OperationAborted(f"{reason} There is no file with that name either.")
    if is_file or (is_raftctl and _FILE_NAME.fullmatch(text)):
        raise UsageError(
            f"Nothing was changed, because {text} could be a file or a restore point. For the "
            f"file, write ./{text} instead. For the restore point, write --as-of {text} instead."
        )
    return False


def _explain_invalid_point(text: str) -> str | None:
    """Return why the text is not a restore point, or None if it is one."""
    try:
        if not is_system_log_time(text):  # Only a machine knows the time zone of its logs.
            parse_target(text)
    except OperationAborted as error:
        return str(error)
    return None


def _check_needs_archive(options: Namespace, source: Source) -> None:
    for name in ("archive", "timeline"):
        if getattr(options, name) and not source.as_of:
            raise UsageError(f"{_flag(name)} requires a restore point in the archive.")


def _covers_site(options: Namespace, source: Source) -> bool:
    """Return whether a full restore replaces all databases."""
    if options.database:
        return _covers_site_despite_database(options, source)
    if options.all or options.undo:
        return True
    if source.file is not None:
        return False
    if options.source or not (options.as_of or options.is_raftctl):
        return True
    _reject_ambiguity(options, source)
    return not options.is_raftctl  # With one database, only the shape of the JSON differs.


def _covers_site_despite_database(options: Namespace, source: Source) -> bool:
    """Return whether `--database` only names the database that a log index belongs to."""
    is_index = parse_index(source.as_of or "") is not None
    if options.all and not is_index:
        raise UsageError("--all cannot be combined with --database, except with a log index.")
    if options.source and is_index:
        _reject_ambiguity(options, source)
    return bool(options.all)


def _reject_ambiguity(options: Namespace, source: Source) -> None:
    if len(backed_up_aliases()) == 1:
        return
    alias = options.database or main_alias()
    site, database = "add --all", f"add --database {alias}"
    if options.database:
        database = f"write --as-of {source.as_of} instead of {source.as_of}"
        site = "do the same and add --all"
    raise UsageError(
        "Nothing was changed, because this command could mean the whole site or only one of its "
        f"databases. To restore only database {alias}, {database}. To restore the whole site "
        f"({', '.join(backed_up_aliases())}), {site}."
    )


def _check_can_upload(source: Source) -> None:
    """Raise `UsageError` unless a typed path is a single file on this computer."""
    if source.file is None or source.storage is not None or os.path.isfile(source.file):  # noqa: PTH113
        return
    on_machine = COMPUTER.command("raftctl", "restore", source.file, node="NODE")
    raise UsageError(
        f"{source.file} is not a file on this computer. To restore a directory of backups, run "
        f"'{COMPUTER.command('import', source.file, '--replace')}'. If the path is on one of the "
        f"machines, pass your options to '{on_machine}'."
    )


def _kept_arguments(request: RestoreRequest) -> list[str]:
    """Return the options that a suggested command for another backup keeps."""
    flags = {
        "--all": request.all_databases,
        "--hold-tasks": request.holds_tasks,
        "--skip-conflicts": request.skip_conflicts,
        "--trust-migrations": request.trust_migrations,
        "--dry-run": request.dry_run,
    }
    words = [flag for flag, is_given in flags.items() if is_given]
    if not request.all_databases:
        words += ["--database", request.alias]
    return [*words, "--missing-rows", *request.missing_rows] if request.missing_rows else words


class AwaitRestore(Operation):
    """Tells a machine whether it may resume the site (see `remote/resuming.py`)."""

    name = "await-restore"
    examples = ()
    arguments = (Argument("versions", type=json.loads), Argument("--wait", type=float, default=0))

    def run(self) -> None:
        options = self.options
        result = outcome.wait_for_outcome(
            options.versions, wait_s=options.wait, timeout_s=options.timeout
        )
        if result is outcome.Outcome.RESTORED:
            self.dialog.say(f"\n{json.dumps({'misfit': _find_misfit()})}")
        self.dialog.say(result.value)  # The caller reads the outcome from the last line.


def _find_misfit() -> str | None:
    for problem in find_release_problems():
        if problem.code == ProblemKind.UNFIT_RELEASE.code:
            return problem.next_step
    return None
