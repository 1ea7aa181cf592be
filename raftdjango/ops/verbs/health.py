"""The operations that show the state of the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.errors import CommandRefused, WrongUsage
from raftdjango.ops.overview import status_of_others
from raftdjango.ops.replicas import replica_problem
from raftdjango.ops.status import Unreachable, get_status, wait_until_open
from raftdjango.ops.verbs.operation import NOT_WITH_ALL, NOTHING_CHANGED, Argument, Operation
from raftdjango.ops.verbs.status_text import format_databases, format_members, format_status
from raftdjango.shards.databases import all_shards
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from raftdjango.wire.status import Status


class ShowStatus(Operation):
    verb = "status"
    help = "whether the cluster is healthy; members, leader, lag"
    description = (
        "Says whether the cluster is healthy, or what is wrong and what to do. Then shows the "
        "leader, the indexes and the members."
    )
    arguments = (
        Argument(
            "--check",
            action="store_true",
            help="end with 1 unless all replicated databases, or that of --database, are healthy",
        ),
        Argument(
            "--all",
            action="store_true",
            help="a line for each replicated database (the default if there are shards)",
        ),
    )
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED

    def run(self) -> None:
        alias, options, dialog = self.alias, self.options, self.dialog
        if options.all and options.database:
            raise WrongUsage(NOT_WITH_ALL)
        shows_all = options.all or bool(all_shards() and not (options.database or options.json))
        try:
            own = get_status(alias, timeout_s=options.timeout)
        except Unreachable:
            if not options.json and (theirs := status_of_others(alias)) is not None:
                dialog.say(format_status(alias, theirs, dialog.style))
            raise
        if not shows_all and options.json:
            dialog.report(own, indent=2)
        elif not shows_all:
            dialog.say(format_status(alias, own, dialog.style))
        statuses = {
            each: own if each == alias else get_status(each, timeout_s=options.timeout)
            for each in (self.aliases if shows_all or options.check else [alias])
        }
        if shows_all:
            dialog.report(statuses, indent=2)
            dialog.say(format_databases(statuses, dialog.style))
        unhealthy = [
            f"Database {each}: " * (len(statuses) > 1) + why
            for each, status in statuses.items()
            if (why := _why_check_fails(status))
        ]
        if options.check and unhealthy:
            raise CommandRefused("\n".join(unhealthy))


def _why_check_fails(status: Status) -> str:
    health = status["health"]
    return replica_problem(status) if health["state"] == Health.HEALTHY else health["summary"]


class ShowMembers(Operation):
    verb = "members"
    help = "the members alone"
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED

    def run(self) -> None:
        status = wait_until_open(self.alias, timeout_s=self.options.timeout)
        expected = status.get("expected", {})
        self.dialog.report({"members": status["members"], "expected": expected}, indent=2)
        self.dialog.say(format_members(status))
