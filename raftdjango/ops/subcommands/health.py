"""The `status` and `members` subcommands, which show the state of the cluster."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.arguments import Argument
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.overview import get_command_overview, run_concurrently
from raftdjango.ops.health.replicas import describe_location, replica_problem
from raftdjango.ops.health.services import (
    check_release,
    check_tasks,
    check_web_server,
    with_problems,
)
from raftdjango.ops.health.site_view import build_site_view, without_rehearsals
from raftdjango.ops.health.status import Unreachable, wait_until_open
from raftdjango.ops.subcommands.operation import INCOMPATIBLE_WITH_ALL, NOTHING_CHANGED, Operation
from raftdjango.ops.subcommands.status_text import format_members, format_site, health_lines
from raftdjango.shards.databases import all_shards
from raftdjango.wire.status import Health

if TYPE_CHECKING:
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import SiteView


class ShowStatus(Operation):
    name = "status"
    help = "Show the cluster's health, members, leader and replication lag."
    description = (
        "Shows whether the cluster is healthy and, if it is not, what is wrong and how to fix it. "
        "Also lists the machines and databases. For a single database, it shows the leader, the "
        "log indexes and the members."
    )
    arguments = (
        Argument(
            "--check",
            action="store_true",
            help="Exit with status 1 if any replicated database is unhealthy, or if the local web "
            "server or the Celery workers are not working. With --database, check only that "
            "database.",
        ),
        Argument(
            "--all",
            action="store_true",
            help="List every replicated database instead of truncating a long list. With --json, "
            "output the status of every database.",
        ),
    )
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    def run(self) -> None:
        if self.options.all and self.options.database:
            raise UsageError(INCOMPATIBLE_WITH_ALL)
        overviews = self._fetch_overviews()
        unreachable_reason = self._find_unreachable_reason(overviews)
        self._report_json(overviews, is_reachable=unreachable_reason is None)
        site = build_site_view(list(overviews.values()))
        service_problems = self._find_service_problems(site)
        shown_site = with_problems(site, [*service_problems, *self._find_release_problems(site)])
        self._print_site(shown_site, is_reachable=unreachable_reason is None)
        if unreachable_reason is not None:
            raise Unreachable(unreachable_reason)
        if self.options.check:
            _check_healthy(with_problems(without_rehearsals(site), service_problems))

    @property
    def _shows_all_databases(self) -> bool:
        return bool(self.options.all or not self.options.json)

    def _fetch_overviews(self) -> dict[str, Overview]:
        """Fetch the overviews of the relevant databases concurrently, and return them by alias."""
        options = self.options
        fetch = partial(
            get_command_overview, timeout_s=options.timeout, query_peers=not options.json
        )
        aliases = self.aliases if self._shows_all_databases or options.check else [self.alias]
        overviews = run_concurrently((fetch, alias) for alias in aliases)
        return dict(zip(aliases, overviews, strict=True))

    def _find_service_problems(self, site: SiteView) -> list[Problem]:
        # The JSON output is the raftnode's own status, and `--database` asks about one database.
        if self.options.database or (self.options.json and not self.options.check):
            return []
        return [*(check_web_server() or ()), *(check_tasks(site) or ())]

    def _find_release_problems(self, site: SiteView) -> list[Problem]:
        # These problems never affect `--check`, on which deploy scripts wait between restarts.
        return [] if self.options.json else check_release(site) or []

    def _find_unreachable_reason(self, overviews: dict[str, Overview]) -> str | None:
        """Return an error message if the local raftnode gave no status for a required database.

        The exit status depends only on the selected database, unless `--all` or `--check` is given
        or the project has shards.
        """
        required = [overviews[self.alias]]
        if self.options.all or self.options.check or all_shards():
            required.extend(overviews.values())
        for overview in required:
            if overview.local_problem:
                return overview.local_problem
        return None

    def _report_json(self, overviews: dict[str, Overview], *, is_reachable: bool) -> None:
        if self._shows_all_databases:
            if is_reachable:
                statuses = {alias: overview.status for alias, overview in overviews.items()}
                self.dialog.report(statuses, indent=2)
        elif overviews[self.alias].is_local:
            self.dialog.report(overviews[self.alias].status, indent=2)

    def _print_site(self, site: SiteView, *, is_reachable: bool) -> None:
        if not is_reachable:
            # Omit the notes that would duplicate the `Unreachable` error raised by `run()`.
            site = site._replace(
                notes=[note for note in site.notes if note.kind is not ProblemKind.LOCAL]
            )
        if any(overview.source for overview in site.databases):
            self.dialog.say(format_site(site, self.dialog.style, show_all=self.options.all))


def _check_healthy(site: SiteView) -> None:
    """Raise `OperationAborted` if the site is unhealthy or the local replica is not ready."""
    if site.state != Health.HEALTHY:
        raise OperationAborted(health_lines(site)[0])
    for overview in site.databases:
        if problem := replica_problem(overview.status):
            raise OperationAborted(problem)


class ShowMembers(Operation):
    name = "members"
    help = "List the members of the cluster."
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    @property
    def command_for_all(self) -> str:
        return ShowStatus.name

    def run(self) -> None:
        status = wait_until_open(self.alias, timeout_s=self.options.timeout)
        expected = status.get("expected", {})
        self.dialog.report({"members": status["members"], "expected": expected}, indent=2)
        if status["members"]:
            self.dialog.say(format_members(status))
        else:
            self.dialog.warn(
                "This replica could not fetch the member list because no member responded. "
                f"{describe_location(status)} Check the network and the members' "
                "raftnodes, or run this command on a member."
            )
