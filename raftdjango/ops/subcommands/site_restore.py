"""The internal subcommands that `raftdjango restore` and `raftdjango import` run on the machines.

One process prepares the files, shows the preview, asks its questions and commits those same files,
so the restore is exactly what the operator saw. `raftsite/restore_steps.py` is the other side.
"""

from __future__ import annotations

import json
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.ops.arguments import ALLOW_NO_UNDO, RUN_TASKS, UNDO, Argument
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import get_status
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore import outcome, site_sources
from raftdjango.ops.restore.execution import checking_uploads, replace_without_pause
from raftdjango.ops.restore.plan import ReplacementPlan, plan_restore
from raftdjango.ops.restore.request import RestoreRequest
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.restoring import Restore
from raftdjango.ops.subcommands.rows_text import restore_rows
from raftdjango.ops.subcommands.site_restore_text import SiteRestorePrinter

if TYPE_CHECKING:
    from raftdjango.ops.restore.plan import RestorePlan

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
        *Restore.arguments,
        UNDO,
        RUN_TASKS,
        ALLOW_NO_UNDO,
        Argument("--before-deploy", action="store_true"),
    )

    def run_in_terminal(self) -> None:
        self.options.all = not self.options.missing_rows
        super().run_in_terminal()

    def _has_single_database_option(self) -> bool:
        return False  # A log index selects a time for the other databases.

    def _warn_about_other_databases(self) -> None:
        """Do nothing, because this subcommand covers all databases."""

    def run(self, *, is_adoption: bool = False) -> None:
        # Without a raftnode, the plan would be to create a new cluster.
        get_status(self.alias, timeout_s=self.options.timeout, may_start=True)
        request = self._site_request()
        printer = SiteRestorePrinter(
            self.dialog, may_skip_undo=self.options.allow_no_undo, selects_run=self.selects_run
        )
        dry_run = self.options.dry_run
        try:
            if request.missing_rows:
                restore_rows(request, printer, self.dialog, dry_run=dry_run)
            else:
                with plan_restore(request, printer) as plan:
                    self._carry_out(plan, printer)
        finally:
            printer.print_undo_command()
        if dry_run:
            self.dialog.say("This was a dry run, so nothing was changed.")

    def _site_request(self) -> RestoreRequest:
        options = self.options
        self.check_usage()
        request = RestoreRequest(
            source=self.source,
            alias=self.alias,
            all_databases=options.all,
            missing_rows=tuple(options.missing_rows),
            includes_uploads=True,
            deleted_by=options.deleted_by,
            skip_conflicts=options.skip_conflicts,
            trust_migrations=options.trust_migrations,
            timeout_s=options.timeout,
        )
        if options.undo:
            return site_sources.use_undo_points(request, options.undo)
        return site_sources.extend_log_index(request)

    def _carry_out(self, plan: RestorePlan, printer: SiteRestorePrinter) -> None:
        if isinstance(plan, ReplacementPlan) and self.options.before_deploy:
            plan = replace(plan, release_warning=None)
        if self.options.dry_run:
            printer.preview_plan(plan)
        elif isinstance(plan, ReplacementPlan):
            self._replace(plan, printer)
        else:
            raise OperationAborted(
                "Nothing was changed, because the raftnode has stopped. Run the command again."
            )

    def _replace(self, plan: ReplacementPlan, printer: SiteRestorePrinter) -> None:
        def announce() -> None:
            aliases = [replacement.alias for replacement in plan.replacements]
            self.dialog.notify(
                COMMITTING_EVENT, outcome.read_versions(aliases, self.options.timeout)
            )

        printer.preview_plan(plan)
        if any(replacement.preview.tasks.repeated for replacement in plan.replacements):
            self._ask_about_tasks()
        if others := self._unmanaged_machines():
            self.dialog.warn(
                f"This command cannot stop the site on {', '.join(others)}. Stop the web servers "
                "and workers there, and start them again afterward."
            )
            self.dialog.confirm("Have you stopped them?")
        if plan.overwrites_rows or not self.options.before_deploy:
            self.dialog.confirm(
                "Replace the site's data on all machines? This also discards any writes made since "
                "the preview."
            )
        elif self.options.as_of or self.selects_run:
            self.dialog.confirm("Start the site with this data?")
        self.dialog.notify(CONFIRMED_EVENT)
        self._settle_tasks(plan, printer)
        with checking_uploads(plan) if others else nullcontext():
            replace_without_pause(plan, printer, announce)
        self.dialog.report({"release_warning": plan.release_warning})

    def _unmanaged_machines(self) -> list[str]:
        """Describe the machines that can write to the databases but are not in `NODES`."""
        status = get_status(self.alias, timeout_s=self.options.timeout)
        members = {member["id"] for member in status["members"]}
        others = sorted(members - set(get_settings().nodes))
        if "replicas" in status and status["replicas"]["count"]:
            others.append("the replicas")
        return others

    def _settle_tasks(self, plan: ReplacementPlan, printer: SiteRestorePrinter) -> None:
        """Decide about the tasks that would run again, now that no further task can start."""
        repeated: Counter[str] = Counter()
        for replacement in plan.replacements:
            # The last tasks may have finished on another machine.
            node_client(replacement.alias).refresh(timeout_s=self.options.timeout)
            tasks = replacement.update_tasks(hold=False)
            printer.more_tasks_repeated(tasks.repeated - replacement.preview.tasks.repeated)
            repeated += tasks.repeated
        if not repeated:
            return
        self._ask_about_tasks()
        if self.options.hold_tasks:
            for replacement in plan.replacements:
                printer.tasks_held(replacement.update_tasks(hold=True).held)

    def _ask_about_tasks(self) -> None:
        options = self.options
        if options.hold_tasks or options.run_tasks:
            return
        flag = self.dialog.choose(
            "What should happen to the Celery tasks that may have already run?",
            {
                "--hold-tasks": "Hold them, so that you can review and resend them in the admin.",
                "--run-tasks": "Run them again.",
            },
        )
        options.hold_tasks = flag == "--hold-tasks"
        options.run_tasks = not options.hold_tasks


class AwaitRestore(Operation):
    name = "await-restore"
    arguments = (Argument("versions", type=json.loads), Argument("--wait", type=float, default=0))

    def run(self) -> None:
        options = self.options
        result = outcome.wait_for_outcome(
            options.versions, wait_s=options.wait, timeout_s=options.timeout
        )
        self.dialog.say(result.value)


INTERNAL_SUBCOMMANDS: dict[str, type[Operation]] = {
    RESTORE_SITE: RestoreSite,
    AwaitRestore.name: AwaitRestore,
}
