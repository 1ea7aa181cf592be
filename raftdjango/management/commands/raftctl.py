"""`manage.py raftctl`: the operator's command line for a cluster.

This module parses arguments, asks for confirmation and prints; `raftdjango.ops` does the work. Each
verb has a method `handle_<verb>`, except that the verbs which change members share
`handle_membership`. Those of `backup`, `restore` and `history` are in `backup_verbs.py`.

The exit code is 0 for success, 1 for a refusal or failure, and 2 for wrong usage or a raftnode that
does not answer. Every refusal names the next command to try.
"""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentTypeError
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS

from raftdjango.client.replica_marker import is_replica
from raftdjango.conf import ENGINE, database_path, get_settings, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.management.backup_arguments import add_backup_verbs, check_usage
from raftdjango.management.backup_verbs import BackupVerbs
from raftdjango.management.formatting import format_size
from raftdjango.management.progress import ProgressLine
from raftdjango.management.reject_text import format_stuck_entry
from raftdjango.management.status_text import format_databases, format_members, format_status
from raftdjango.management.systemd_text import format_installation
from raftdjango.ops.adopt_in_place import adopt_in_place, is_unadopted_own_file, needs_adopting
from raftdjango.ops.audit_trail import note
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.members import change_membership
from raftdjango.ops.overview import status_of_others
from raftdjango.ops.recover import (
    check_others_are_down,
    node_stopped,
    read_surviving_state,
    recover,
)
from raftdjango.ops.reject import find_stuck_entry, reject
from raftdjango.ops.replicas import replica_problem
from raftdjango.ops.resync import resync
from raftdjango.ops.status import Unreachable, get_status
from raftdjango.ops.systemd.files import write_files
from raftdjango.ops.systemd.project import inspect_project
from raftdjango.ops.vacuum import vacuum
from raftdjango.ops.verify import compare_members
from raftdjango.shards.databases import all_shards
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from argparse import ArgumentParser, _SubParsersAction

MEMBERSHIP_VERBS = {
    "add": "let a new machine join",
    "remove": "remove a member for good",
    "replace": "let a new machine take the place of a member that is gone",
    "promote": "give an observer a vote",
    "transfer": "have a member lead",
}
"""The verbs that `raftdjango.ops.members` carries out, each with its help text."""
REPLICA_VERBS = ("status", "members", "backup", "history", "vacuum")
"""The verbs that work on a replica."""
INTERRUPTED_MIDWAY = (
    "Interrupted. What was begun may still be done. To see it: manage.py raftctl status."
)
INTERRUPTED = {
    **dict.fromkeys(
        ("status", "members", "backup", "history", "verify"), "Interrupted. Nothing was changed."
    ),
    "vacuum": "Interrupted. The database has its rows as before.",
    "recover": "Interrupted. Run the command again: it finishes what was begun.",
}
"""The message after Ctrl-C, by verb. Other verbs print `INTERRUPTED_MIDWAY`."""
REFUSED = 1
UNREACHABLE = 2
TIMEOUT_MAX_S = 3600
RESYNC_TIMEOUT_S = 600.0


class Command(BackupVerbs):
    help = "Shows the state of the cluster, changes its members, and makes or restores backups."

    _base_arguments: list[tuple[tuple[str, ...], dict[str, Any]]]

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        """Create the parser, and collect Django's options so that they may follow the verb."""
        skip_checks = {"action": "store_true", "help": "Skip system checks."}
        self._base_arguments = [(("--skip-checks",), skip_checks)]
        return super().create_parser(prog_name, subcommand, **kwargs)

    def add_base_argument(self, parser: CommandParser, *args: str, **kwargs: Any) -> None:
        """Add one of Django's own options, and remember it for the parsers of the verbs."""
        super().add_base_argument(parser, *args, **kwargs)
        if "--version" not in args:
            self._base_arguments.append((args, kwargs))

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the verbs, each with the options that all verbs share."""
        common = CommandParser(add_help=False)
        common.add_argument("--json", action="store_true", help="print JSON, for programs")
        common.add_argument(
            "--database",
            metavar="ALIAS",
            help="which replicated database (default: the first; all for a change of members)",
        )
        common.add_argument(
            "--timeout",
            type=_seconds,
            default=3.0,
            metavar="SECONDS",
            help="how long to wait for the raftnode (default: %(default)g)",
        )
        for names, options in self._base_arguments:
            # SUPPRESS keeps a default from overwriting a value that was given before the verb.
            common.add_argument(*names, **{**options, "default": SUPPRESS})
        _add_verbs(parser.add_subparsers(dest="verb", required=True, metavar="verb"), common)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Skip the checks for `systemd`: they ask for the secret that it has yet to make."""
        if options.get("verb") == "systemd":
            options["skip_checks"] = True
        return super().execute(*args, **options)

    def handle(self, *, verb: str, database: str | None, **options: Any) -> None:
        """Run the verb's method, and turn its errors into exit codes."""
        alias = _chosen_alias(database)
        # `systemd` runs before the settings are complete.
        if verb not in {*REPLICA_VERBS, "systemd"} and is_replica(get_settings().data_dir):
            raise CommandError(
                f"{get_settings().node_id} is a replica, and raftctl {verb} needs a member. Run it "
                f"on one. A replica has these verbs: {', '.join(REPLICA_VERBS)}.",
                returncode=REFUSED,
            )
        try:
            if verb in MEMBERSHIP_VERBS:
                self.handle_membership(alias, verb=verb, database=database, **options)
            else:
                getattr(self, f"handle_{verb}")(alias, verb=verb, database=database, **options)
        except Unreachable as error:
            raise CommandError(str(error), returncode=UNREACHABLE) from None
        except (CommandRefused, ReplicationError) as error:
            raise CommandError(str(error), returncode=REFUSED) from None
        except KeyboardInterrupt:
            raise CommandError(
                INTERRUPTED.get(verb, INTERRUPTED_MIDWAY), returncode=REFUSED
            ) from None

    def handle_status(
        self,
        alias: str,
        *,
        database: str | None,
        check: bool,
        json: bool,
        timeout: float,
        **options: Any,
    ) -> None:
        """Print the status of the cluster. With `check`, fail unless it is healthy."""
        check_usage({**options, "database": database})
        shows_all = options["all"] or bool(all_shards() and not (database or json))
        aliases = replicated_aliases() if shows_all or (check and not database) else [alias]
        try:
            statuses = {alias: get_status(alias, timeout_s=timeout)}
        except Unreachable:
            if not json and (theirs := status_of_others(alias)) is not None:
                self.stdout.write(format_status(alias, theirs, self.style))
            raise
        if not shows_all and json:
            self._write_json(statuses[alias], indent=2)
        elif not shows_all:
            self.stdout.write(format_status(alias, statuses[alias], self.style))
        statuses = {
            each: statuses.get(each) or get_status(each, timeout_s=timeout) for each in aliases
        }
        if shows_all and json:
            self._write_json(statuses, indent=2)
        elif shows_all:
            self.stdout.write(format_databases(statuses, self.style))
        unhealthy = [
            f"Database {each}: " * (len(aliases) > 1) + why
            for each, status in statuses.items()
            if (why := _why_check_fails(status))
        ]
        if check and unhealthy:
            raise CommandRefused("\n".join(unhealthy))

    def handle_members(self, alias: str, *, json: bool, timeout: float, **options: Any) -> None:
        """Print the members, and the machines that may join."""
        status = get_status(alias, timeout_s=timeout)
        if json:
            self._write_json({key: status[key] for key in ("members", "expected")}, indent=2)
        else:
            self.stdout.write(format_members(status))

    def handle_membership(
        self,
        alias: str,
        *,
        verb: str,
        node: str,
        database: str | None,
        json: bool,
        timeout: float,
        **options: Any,
    ) -> None:
        """Add, remove, replace or promote a member, or transfer the leadership to it."""
        # Each database has a leader of its own, but a machine is a member of all databases.
        aliases = [alias] if database is not None or verb == "transfer" else None
        arguments = [options["url"]] if verb == "add" else []
        result = change_membership(verb, node, *arguments, timeout_s=timeout, aliases=aliases)
        if json:
            self._write_json({"done": result})
        else:
            self.stdout.write(result)

    def handle_adopt(self, alias: str, *, file: str | None, **options: Any) -> None:
        """Make a project's existing database the cluster's, and say what to do next."""
        check_usage({**options, "file": file})
        if file is None:
            aliases = [alias] if options["database"] else replicated_aliases()
            self._adopt_in_place(aliases, json=options["json"])
        elif options["storage"] is None and is_unadopted_own_file(alias, Path(file)):
            self._adopt_in_place([alias], json=options["json"])
        else:
            self.handle_restore(alias, file=file, **options)
        if not options["json"]:
            self.stdout.write(
                "Next, run the migrations that this database lacks, on any machine: manage.py "
                "migrate."
            )

    def _adopt_in_place(self, aliases: list[str], *, json: bool) -> None:
        progress, done = ProgressLine(self.stderr), []
        for alias in filter(needs_adopting, aliases):
            try:
                database, original, old_log = adopt_in_place(
                    alias, progress.step("Checking the file")
                )
            finally:
                progress.end()
            done.append({"database": str(database), "original": str(original)})
            if not json:
                self.stdout.write(f"{database} is adopted. The original is kept as {original}.")
                if old_log is not None:
                    self.stdout.write(
                        f"An earlier log is in {old_log}. Delete it when all is well."
                    )
        if json:
            self._write_json({"adopted": done})
        elif not done:
            files = ", ".join(str(database_path(alias)) for alias in aliases)
            self.stdout.write(
                f"There is nothing to adopt in {files}: it is empty, or adopted already. To "
                "bring in another file, name it: manage.py raftctl adopt FILE."
            )

    def handle_verify(self, alias: str, *, json: bool, timeout: float, **options: Any) -> None:
        """Compare the members' databases, and fail unless all are known to be equal."""
        index, comparisons = compare_members(alias, timeout_s=timeout)
        if json:
            members = {
                each.node: {"differs": each.differing_tables, "trouble": each.error}
                for each in comparisons
            }
            self._write_json({"index": index, "members": members})
        else:
            self.stdout.write(f"As of index {index:,}:")
            for node, differing_tables, error in comparisons:
                result = (
                    f"differs in {', '.join(differing_tables)}"
                    if differing_tables
                    else error or "as the others"
                )
                self.stdout.write(f"  {node}: {result}")
        if differing := [each.node for each in comparisons if each.differing_tables]:
            raise CommandRefused(
                "The databases differ, most likely because another program than Django has "
                f"written to that of {' or '.join(differing)}. To have such a machine copy "
                f"another member's database: manage.py raftctl resync {differing[0]}."
            )
        if any(each.error for each in comparisons):
            raise CommandRefused(
                "Not all members could be compared. Try again once all are in step: "
                "manage.py raftctl status."
            )

    def handle_resync(
        self, alias: str, *, node: str | None, json: bool, yes: bool, timeout: float, **options: Any
    ) -> None:
        """Replace a member's database by a copy of another member's."""
        who = f"Node {node}" if node else "This machine"
        self._confirm(
            f"Changes that only {node or 'this machine'}'s database has will be lost. Copy "
            "another member's database?",
            yes=yes,
        )
        node = node or get_settings().node_id
        index = resync(alias, node, timeout_s=timeout, copy_timeout_s=RESYNC_TIMEOUT_S)
        if json:
            self._write_json({"index": index})
        else:
            self.stdout.write(
                f"{who} has copied another member's database, and serves again at log index "
                f"{index:,}."
            )

    def handle_reject(
        self,
        alias: str,
        *,
        index: int,
        lost: list[str],
        json: bool,
        yes: bool,
        timeout: float,
        **options: Any,
    ) -> None:
        """Show the entry on which all nodes are stuck, ask, and have all of them reject it."""
        entry = find_stuck_entry(alias, index, lost, timeout_s=timeout)
        if not json:
            self.stdout.write(format_stuck_entry(entry, lost))
        self._confirm("Reject this write on all nodes?", yes=yes)
        reject(alias, entry, lost, timeout_s=timeout)
        if json:
            self._write_json({"rejected": entry})
        else:
            self.stdout.write(
                f"Entry {entry['index']} is rejected: it has changed nothing, and the nodes go on "
                "with the later ones. Mend the code that wrote it, or it will come again."
            )

    def handle_vacuum(self, alias: str, *, json: bool, **options: Any) -> None:
        """Give the free pages of this machine's database file back."""
        done = vacuum(alias)
        if json:
            self._write_json(done._asdict())
            return
        later = "" if done.has_shrunk else " The file shrinks once its readers have finished."
        self.stdout.write(
            f"The database had {format_size(done.before)}, and has {format_size(done.after)} now."
            f"{later} Start the raftnode, and wait until it is ready before you stop another."
        )

    def handle_recover(
        self, alias: str, *, database: str | None, json: bool, yes: bool, **options: Any
    ) -> None:
        """Show what this machine still has, ask, and start a new cluster from it alone."""
        with node_stopped():
            surviving = [
                read_surviving_state(each)
                for each in ([alias] if database else replicated_aliases())
            ]
            check_others_are_down(surviving)
            others = (
                ", ".join(sorted({name for each in surviving for name in each.others})) or "none"
            )
            if not json:
                for each in surviving:
                    self.stdout.write(
                        f"{each.database}: up to entry {each.last_index:,} of term "
                        f"{each.last_term:,}, last written {each.last_written:%Y-%m-%d %H:%M %Z}."
                    )
                self.stdout.write(
                    f"Other members, which do not answer: {others}. Writes that reached only them "
                    "will be lost. If the disk of one can still be read, run this command there "
                    "as well before you answer: go on with the machine of the latest term, and "
                    "of several with the one of the last entry."
                )
            self._confirm("Go on with this machine alone?", yes=yes)
            old_logs = [recover(each) for each in surviving]
            for name in [alias] if database else replicated_aliases():
                note(name, "restore", f"A new cluster was recovered from {get_settings().node_id}.")
        if json:
            recovered = [
                {"database": str(each.database), "index": each.last_index, "term": each.last_term}
                for each in surviving
            ]
            self._write_json({"recovered": recovered})
            return
        for path in filter(None, old_logs):
            self.stdout.write(f"The old log is now in {path}. Delete it when all is well.")
        self.stdout.write(
            "Now start the raftnode: manage.py raftnode. Other machines can join with an empty "
            "DATA_DIR and without a database file: manage.py raftnode --join."
        )

    def handle_systemd(self, alias: str, *, folder: Path, json: bool, **options: Any) -> None:
        """Write the project's units and env files, and say how to install them."""
        project = inspect_project(
            **{key: options[key] for key in ("name", "user", "web", "celery", "copied")}
        )
        written = write_files(project, folder)
        if json:
            self._write_json({"files": [str(path) for path in written], "notes": project.notes})
        else:
            self.stdout.write(format_installation(project, folder, written))


def _add_verbs(verbs: _SubParsersAction[Any], common: ArgumentParser) -> None:
    """Add a parser for each verb. `common` has the options that all verbs take."""
    status = verbs.add_parser(
        "status",
        parents=[common],
        help="whether the cluster is healthy; members, leader, lag",
        description="Says whether the cluster is healthy, or what is wrong and what to do. Then "
        "shows the leader, the indexes and the members.",
    )
    status.add_argument(
        "--check",
        action="store_true",
        help="end with 1 unless all replicated databases, or that of --database, are healthy",
    )
    status.add_argument(
        "--all",
        action="store_true",
        help="a line for each replicated database (the default if there are shards)",
    )
    verbs.add_parser("members", parents=[common], help="the members alone")
    for verb, text in MEMBERSHIP_VERBS.items():
        membership = verbs.add_parser(verb, parents=[common], help=text)
        membership.add_argument("node", metavar="id", help="the node's name, as in NODES")
        if verb == "add":
            membership.add_argument("url", help="its address, such as http://10.0.0.4:7001")
    add_backup_verbs(verbs, common)
    verbs.add_parser(
        "verify",
        parents=[common],
        help="compare the members' databases",
        description="Compares the tables of all members as of one log index, while the cluster "
        "runs. Ends with 1 if some differ, or if a member does not answer.",
    )
    resyncing = verbs.add_parser(
        "resync",
        parents=[common],
        help="have a member copy another member's database",
    )
    resyncing.add_argument("node", nargs="?", metavar="id", help="which (default: this machine)")
    resyncing.add_argument("--yes", action="store_true", help="do not ask")
    rejecting = verbs.add_parser(
        "reject",
        parents=[common],
        help="have all nodes reject the entry on which they are stuck",
        description="Shows the entry on which all nodes are stuck, asks, and has all of them "
        "reject it. Refuses if any member has applied it.",
    )
    rejecting.add_argument(
        "index", nargs="?", type=int, default=0, help="refuse if the stuck entry is another one"
    )
    rejecting.add_argument(
        "--lost",
        action="append",
        default=[],
        metavar="ID",
        help="do without this member, which is gone for good, and remove it",
    )
    rejecting.add_argument("--yes", action="store_true", help="do not ask")
    verbs.add_parser(
        "vacuum",
        parents=[common],
        help="shrink this machine's database file after rows were deleted",
        description="Rebuilds this machine's database file without its free pages. Stop this "
        "machine's raftnode first.",
    )
    recovering = verbs.add_parser(
        "recover",
        parents=[common],
        help="begin a new cluster with this machine alone, after most members are gone for good",
        description="Begins a new cluster with this machine alone, from the data that it has. "
        "This is for when most members are gone for good. Stop this machine's raftnode first.",
    )
    recovering.add_argument("--yes", action="store_true", help="do not ask")
    systemd = verbs.add_parser(
        "systemd",
        parents=[common],
        help="write the project's systemd units, and an env file for each node",
        description="Writes systemd units for the raftnode, the web server and Celery, and an env "
        "file for each node in NODES. It installs nothing, and needs no raftnode.",
    )
    systemd.add_argument("folder", type=Path, help="where to; no file in it is replaced")
    for option, metavar, text in (
        ("--user", "USER", "who runs the services (default: you)"),
        ("--name", "NAME", "how the units' names begin (default: the project's folder)"),
        ("--web", "COMMAND", "the web server's command (default: gunicorn, for WSGI)"),
        ("--celery", "APP", "the Celery app (default: celery.py in the package of the settings)"),
    ):
        systemd.add_argument(option, default="", metavar=metavar, help=text)
    systemd.add_argument(
        "--env",
        action="append",
        default=[],
        dest="copied",
        metavar="NAME",
        help="copy this variable into the env files; may be given several times",
    )


def _seconds(text: str) -> float:
    """Parse the value of `--timeout`."""
    seconds = float(text)
    if not 0 < seconds <= TIMEOUT_MAX_S:
        raise ArgumentTypeError(f"{text} is not between 0 and {TIMEOUT_MAX_S} seconds")
    return seconds


def _why_check_fails(status: dict[str, Any]) -> str:
    health = status["health"]
    return replica_problem(status) if health["state"] == Health.HEALTHY else str(health["summary"])


def _chosen_alias(database: str | None) -> str:
    """Return the alias of `--database`, or the default one. Refuse it if it is not replicated."""
    aliases = replicated_aliases()
    if not aliases:
        raise CommandError(
            f'No database is replicated: set the ENGINE of one in DATABASES to "{ENGINE}".',
            returncode=UNREACHABLE,
        )
    if database is None:
        return DEFAULT_DB_ALIAS if DEFAULT_DB_ALIAS in aliases else aliases[0]
    if database not in aliases:
        raise CommandError(
            f"{database!r} is not a replicated database. Choose from: {', '.join(aliases)}",
            returncode=UNREACHABLE,
        )
    return database
