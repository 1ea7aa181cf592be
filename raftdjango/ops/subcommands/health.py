"""The operations that show the state of the cluster."""

from __future__ import annotations

from functools import partial

from raftdjango.node.problems import Kind
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.overview import look_at, side_by_side
from raftdjango.ops.health.replicas import describe_location, replica_problem
from raftdjango.ops.health.site_view import view_of
from raftdjango.ops.health.status import Unreachable, wait_until_open
from raftdjango.ops.subcommands.operation import NOT_WITH_ALL, NOTHING_CHANGED, Argument, Operation
from raftdjango.ops.subcommands.status_text import format_members, format_site, health_lines
from raftdjango.shards.databases import all_shards
from raftdjango.wire.status import Health


class ShowStatus(Operation):
    verb = "status"
    help = "whether the cluster is healthy; members, leader, lag"
    description = (
        "Says whether the cluster is healthy, or what is wrong and what to do. Then shows the "
        "machines and the databases, or of a single database its leader, indexes and members."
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
            help="a line for each replicated database, however many; with --json, the status of each",
        ),
    )
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED

    def run(self) -> None:
        alias, options, dialog = self.alias, self.options, self.dialog
        if options.all and options.database:
            raise UsageError(NOT_WITH_ALL)
        shows_all = options.all or not options.json
        look = partial(look_at, timeout_s=options.timeout, asks_others=not options.json)
        aliases = self.aliases if shows_all or options.check else [alias]
        found = dict(zip(aliases, side_by_side((look, each) for each in aliases), strict=True))
        # Without these options or shards, the exit code is about one database.
        needs_all = options.all or options.check or all_shards()
        needed = [found[alias], *(found.values() if needs_all else ())]
        unreachable = next(filter(None, (each.local_problem for each in needed)), "")
        if not shows_all and found[alias].is_local:
            dialog.report(found[alias].status, indent=2)
        elif shows_all and not unreachable:
            dialog.report({name: each.status for name, each in found.items()}, indent=2)
        site = view_of(list(found.values()))
        if unreachable:  # The error below already says so.
            site = site._replace(notes=[note for note in site.notes if note.kind is not Kind.LOCAL])
        if any(each.source for each in site.databases):
            dialog.say(format_site(site, dialog.style, lists_all=options.all))
        if unreachable:
            raise Unreachable(unreachable)
        if options.check and site.state != Health.HEALTHY:
            raise OperationAborted(health_lines(site)[0])
        if options.check and any(
            reason := [replica_problem(each.status) for each in site.databases]
        ):
            raise OperationAborted(next(filter(None, reason)))


class ShowMembers(Operation):
    verb = "members"
    help = "the members alone"
    works_on_replica = True
    after_interrupt = NOTHING_CHANGED

    @property
    def for_all(self) -> str:
        return ShowStatus.verb

    def run(self) -> None:
        status = wait_until_open(self.alias, timeout_s=self.options.timeout)
        expected = status.get("expected", {})
        self.dialog.report({"members": status["members"], "expected": expected}, indent=2)
        if status["members"]:
            self.dialog.say(format_members(status))
        else:
            self.dialog.warn(
                "A replica asks a member for this list, and none answers. "
                f"{describe_location(status).rstrip('.')}. Check the members' raftnodes and the "
                "network, or run this command on a member."
            )
