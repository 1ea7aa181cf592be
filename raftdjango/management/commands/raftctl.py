"""`manage.py raftctl`: shows the cluster's state and changes its members.

Exit codes: 0 done, 1 refused or failed, 2 wrong usage or no answer.  Every refusal names the
next command to try.  Each verb is a method `handle_<verb>` with a parser of its own.
"""

from __future__ import annotations

import json
from argparse import SUPPRESS, ArgumentTypeError
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS
from django.template.defaultfilters import filesizeformat

from raftdjango.conf import ENGINE, group_of, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.management.file_verbs import FileVerbs, add_file_verbs
from raftdjango.management.tables import table
from raftdjango.ops import members as steering
from raftdjango.ops import status as cluster_status
from raftdjango.ops.status import Health

if TYPE_CHECKING:
    from collections.abc import Mapping

STEERING = {
    "add": "let a new machine join",
    "remove": "remove a member for good",
    "replace": "let a new machine take the place of a member that is gone",
    "promote": "give an observer a vote",
    "transfer": "have a member lead",
}
"""Verbs of `raftdjango.ops.members`, and what they do."""
GOES_ON = "Interrupted. What was begun may still be done. To see it: manage.py raftctl status."
INTERRUPTED = {
    **dict.fromkeys(("status", "members", "backup", "verify"), "Interrupted. Nothing was changed."),
    "recover": "Interrupted. Run the command again: it finishes what was begun.",
}
"""What Ctrl-C leaves, by verb."""
REFUSED = 1
UNREACHABLE = 2
TIMEOUT_MAX_S = 3600
UNKNOWN = "-"


class Command(FileVerbs, BaseCommand):
    """Asks this machine's raftnode over its local channel."""

    help = "Shows the state of the cluster, and steers it."

    _base_arguments: list[tuple[tuple[str, ...], dict[str, Any]]]

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        """As Django does."""
        skip_checks = {"action": "store_true", "help": "Skip system checks."}
        self._base_arguments = [(("--skip-checks",), skip_checks)]
        return super().create_parser(prog_name, subcommand, **kwargs)

    def add_base_argument(self, parser: CommandParser, *args: str, **kwargs: Any) -> None:
        """Django's own options, remembered for the verbs' parsers."""
        super().add_base_argument(parser, *args, **kwargs)
        if "--version" not in args:
            self._base_arguments.append((args, kwargs))

    def add_arguments(self, parser: CommandParser) -> None:
        """One parser a verb; the options that all have come from `common`."""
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
            # After the verb as well; where it is not given there, what stood before the verb counts.
            common.add_argument(*names, **{**options, "default": SUPPRESS})
        verbs = parser.add_subparsers(dest="verb", required=True, metavar="verb")
        verbs.add_parser(
            "status",
            parents=[common],
            help="members, roles, term, leader, indexes, lag",
            description="Shows members, roles, term, leader, commit and applied index, lag.",
        )
        verbs.add_parser("members", parents=[common], help="the members alone")
        for verb, text in STEERING.items():
            steering = verbs.add_parser(verb, parents=[common], help=text)
            steering.add_argument("node", metavar="id", help="the node's name, as in NODES")
            if verb == "add":
                steering.add_argument("url", help="its address, such as http://10.0.0.4:7001")
        add_file_verbs(verbs, common)

    def handle(self, *, verb: str, database: str | None, **options: Any) -> None:
        """Do what the verb says."""
        alias = _replicated(database)
        try:
            if verb in STEERING:
                # Each database has a leader; a member is one of all.
                is_one = database is not None or verb == "transfer"
                self._steer(verb, [alias] if is_one else None, **options)
            else:
                getattr(self, f"handle_{verb}")(alias, database=database, **options)
        except cluster_status.Unreachable as error:
            raise CommandError(str(error), returncode=UNREACHABLE) from None
        except (steering.CommandRefused, ReplicationError) as error:
            raise CommandError(str(error), returncode=REFUSED) from None
        except KeyboardInterrupt:
            raise CommandError(INTERRUPTED.get(verb, GOES_ON), returncode=REFUSED) from None

    def _steer(
        self,
        verb: str,
        aliases: list[str] | None,
        *,
        node: str,
        timeout: float,
        **options: Any,
    ) -> None:
        """Have the cluster changed, and say what that has come to."""
        more = [options["url"]] if verb == "add" else []
        said = steering.steer(verb, node, *more, timeout_s=timeout, aliases=aliases)
        self.stdout.write(json.dumps({"done": said}) if options["json"] else said)

    def handle_members(self, alias: str, *, json: bool, timeout: float, **options: Any) -> None:
        """Print the members."""
        status = cluster_status.ask(alias, timeout_s=timeout)
        if json:
            self.stdout.write(_dumps({key: status[key] for key in ("members", "expected")}))
        else:
            self.stdout.write(self._members(status, timeout))

    def handle_status(self, alias: str, *, json: bool, timeout: float, **options: Any) -> None:
        """Print the status that this machine's raftnode gives."""
        status = cluster_status.ask(alias, timeout_s=timeout)
        self.stdout.write(_dumps(status) if json else self._readable(alias, status, timeout))

    def _readable(self, alias: str, status: Mapping[str, Any], timeout_s: float) -> str:
        leader = status.get("leader") or "none at the moment: writes wait"
        lines = [
            f"cluster {status.get('cluster_id') or 'not formed yet'}, group {group_of(alias)}",
            f"asked {status.get('node')}, {cluster_status.role_name(status.get('role'))} in term "
            f"{status.get('term')}; "
            f"leader: {leader}",
            f"commit index {_number(status.get('commit_index'))}, "
            f"applied index {_number(status.get('applied_index'))}",
        ]
        if (size := status.get("log_bytes")) is not None:
            on_disk = status.get("log_disk_bytes") or size
            begins = _number(status.get("log_first_index"))
            lines.append(
                f"log {_size(size)} from entry {begins} on, "
                f"{_size(on_disk)} on disk with the room kept free for more"
            )
        if held_up_by := status.get("log_held_up_by"):
            lines.append(self.style.WARNING(cluster_status.held_up(held_up_by)))
        low, reason = status.get("disk_low"), status.get("not_ready_reason")
        if low and low != reason:
            lines.append(self.style.WARNING(f"{status.get('node')}: {low}"))
        if reason:
            lines.append(self.style.ERROR(f"{status.get('node')} is not ready: {reason}"))
        lines += [self._members(status, timeout_s)]
        if reported_by := cluster_status.reported_by(status):
            lines += ["", reported_by]
        return "\n".join(lines)

    def _members(self, status: Mapping[str, Any], timeout_s: float) -> str:
        members = cluster_status.members(status)
        troubles = cluster_status.troubles(members, timeout_s=timeout_s)
        lines = [self.style.ERROR(f"{name} is not ready: {why}") for name, why in troubles.items()]
        headings = ["", "node", "address", "role", "match", "lag", "last contact", "health"]
        rows = [
            [
                "*" if member.here else "",
                member.id,
                member.address,
                member.role or UNKNOWN,
                _number(member.match_index),
                _number(member.lag),
                "here" if member.here else cluster_status.ago(member.last_contact_ms) or UNKNOWN,
                str((Health.NOT_READY if member.id in troubles else member.health).label),
            ]
            for member in members
        ]
        rows += [
            ["", name, address, "expected", *[UNKNOWN] * 4]
            for name, address in (status.get("expected") or {}).items()
        ]
        lines += ["", table(headings, rows, right={"match", "lag"})]
        return "\n".join(lines)


def _seconds(text: str) -> float:
    """The value of `--timeout`."""
    seconds = float(text)
    if not 0 < seconds <= TIMEOUT_MAX_S:
        raise ArgumentTypeError(f"{text} is not between 0 and {TIMEOUT_MAX_S} seconds")
    return seconds


def _replicated(database: str | None) -> str:
    """The alias asked for, if it is replicated."""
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


def _dumps(status: Mapping[str, Any]) -> str:
    return json.dumps(status, indent=2)


def _number(value: int | None) -> str:
    return UNKNOWN if value is None else f"{value:,}"


def _size(size: int) -> str:
    return filesizeformat(size).replace("\xa0", " ")
