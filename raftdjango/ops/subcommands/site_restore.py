"""The internal subcommands that `raftdjango restore` and `raftdjango import` run on the machines.

One process prepares the files, shows the preview, asks its questions and commits those same files,
so the restore is exactly what the operator saw. `raftsite/restore_steps.py` is the other side.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, main_alias
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.arguments import Argument
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.release_fit import find_release_problems
from raftdjango.ops.health.status import get_status
from raftdjango.ops.restore import outcome, site_sources
from raftdjango.ops.restore.execution import Pause
from raftdjango.ops.restore.options import SITE_RESTORE, selects_rows
from raftdjango.ops.restore.plan import ReplacementPlan
from raftdjango.ops.site_record import is_production
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.restoring import Restore
from raftdjango.ops.subcommands.site_restore_text import SiteOptions, SiteRestorePrinter

if TYPE_CHECKING:
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.restore.request import RestoreRequest
    from raftdjango.ops.subcommands.restore_text import RestorePrinter

RESTORE_SITE = "restore-site"
CONFIRMED_EVENT = "restore_confirmed"
"""The workers must stop now."""
COMMITTING_EVENT = "restore_committing"
"""The web servers must stop now, and this is the last chance to cancel.

The event's data is the argument for `await-restore`.
"""


class RestoreSite(Restore):
    """This class keeps the name "restore", because that name appears in suggested commands."""

    arguments = (
        *dict.fromkeys([*Restore.arguments, *SITE_RESTORE]),
        Argument("--before-deploy", action="store_true"),
    )

    def run_in_terminal(self) -> None:
        self.options.all = not selects_rows(vars(self.options))
        super().run_in_terminal()

    def _has_single_database_option(self) -> bool:
        return False  # A log index selects a time for the other databases.

    def _warn_about_other_databases(self) -> None:
        """Do nothing, because this subcommand covers all databases."""

    def _parse_request(self, *, is_adoption: bool) -> RestoreRequest:
        # Without a raftnode, the plan would be to create a new cluster.
        get_status(self.alias, timeout_s=self.options.timeout, may_start=True)
        request = replace(
            self._build_request(is_adoption=False),
            includes_uploads=True,
            retires_unfit_release=self._is_held_until_deploy(),
        )
        if self.options.undo:
            return site_sources.use_undo_points(request, self.options.undo)
        return site_sources.extend_log_index(request)

    def _is_held_until_deploy(self) -> bool:
        """Return whether code that does not fit the data must wait for a deploy or a rollback."""
        return not self.options.before_deploy

    @property
    def site_options(self) -> SiteOptions:
        options = self.options
        has_decided = options.hold_tasks or options.run_tasks
        return SiteOptions(
            holds_tasks=options.hold_tasks if has_decided else None,
            may_skip_undo=options.allow_no_undo,
            is_import=not (options.as_of or self.selects_run),
            is_before_deploy=options.before_deploy,
            may_be_copy=self._may_be_copy(),
        )

    def _may_be_copy(self) -> bool:
        # A site that has never started may have been given another site's bucket.
        return not is_production() and bool(self.options.archive or self.options.before_deploy)

    def _create_printer(self, request: RestoreRequest) -> SiteRestorePrinter:
        return SiteRestorePrinter(self.dialog, self.site_options)

    def _confirm(self, plan: RestorePlan, printer: RestorePrinter) -> Pause:
        assert isinstance(printer, SiteRestorePrinter)
        if not isinstance(plan, ReplacementPlan):
            raise OperationAborted(
                "Nothing was changed, because the raftnode has stopped. Run the command again."
            )
        unmanaged = _find_unmanaged_machines(plan.timeout_s)
        printer.confirm_replacement(plan, unmanaged)
        return Pause(self.stop_workers, self.stop_web_servers, is_complete=not unmanaged)

    def stop_workers(self) -> None:
        self.dialog.notify(CONFIRMED_EVENT)

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        self.dialog.notify(COMMITTING_EVENT, self._read_versions(plan))

    def _read_versions(self, plan: ReplacementPlan) -> dict[str, int]:
        aliases = [database.alias for database in plan.databases]
        return outcome.read_versions(aliases, self.options.timeout)

    def _report(self) -> None:
        """Do nothing, because the printer reports what the operator's computer needs."""


def _find_unmanaged_machines(timeout_s: float) -> list[str]:
    """Describe the machines that can write to the databases but are not in `NODES`."""
    status = get_status(main_alias(), timeout_s=timeout_s)
    members = {member["id"] for member in status["members"]}
    others = sorted(members - set(get_settings().nodes))
    if "replicas" in status and status["replicas"]["count"]:
        others.append("the replicas")
    return others


class AwaitRestore(Operation):
    """Tells a machine whether it may resume the site (see `remote/resuming.py`)."""

    name = "await-restore"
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


INTERNAL_SUBCOMMANDS: dict[str, type[Operation]] = {
    RESTORE_SITE: RestoreSite,
    AwaitRestore.name: AwaitRestore,
}
