"""The `raftctl` subcommand with which `raftdjango restore` and `import` act on the local node."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from django.db import Error

from raftdjango.applier import open_for_editing
from raftdjango.conf import get_settings, main_alias
from raftdjango.fileio.locations import LocationError
from raftdjango.hosting.container import bucket, decision, pause, records
from raftdjango.hosting.container.machine import Machine
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.raftsite import secret_key
from raftdjango.hosting.raftsite.import_files import find_files, read_from_all
from raftdjango.machine.polling import polling
from raftdjango.machine.wall_clock import wall_time
from raftdjango.messages.advice import OWN_TOOLS, SERVER, is_deployed_machine
from raftdjango.ops import archive_claim
from raftdjango.ops.arguments import NEW_SECRET_KEY, REPLACE, Argument
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.container import Phase, State
from raftdjango.ops.inert import enabled_schedules
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore.options import selects_rows
from raftdjango.ops.restore.plan import ReplacementPlan
from raftdjango.ops.subcommands.site_restore import RestoreSite
from raftdjango.ops.text.lists import format_list
from raftdjango.settings.deploy import deploy_settings

if TYPE_CHECKING:
    from raftdjango.archive.markers import Takeover
    from raftdjango.ops.restore.execution import Pause
    from raftdjango.ops.restore.plan import RestorePlan
    from raftdjango.ops.subcommands.restore_text import RestorePrinter
    from raftdjango.ops.subcommands.site_restore_text import SiteOptions

RESTORE_LOCAL = "restore-local"


class RestoreLocal(RestoreSite):
    """Pauses the site itself, whereas `RestoreSite` leaves that to the operator's computer."""

    arguments = (
        *RestoreSite.arguments,
        REPLACE,
        NEW_SECRET_KEY,
        Argument("--skip", action="append", default=[]),
        Argument("--same-site", action="store_true"),
        Argument("--if-empty", action="store_true"),
    )

    def run(self, *, is_adoption: bool = False) -> None:
        options = self.options
        settings = get_settings()
        self._stopped_at = wall_time()
        self._machine = Machine()
        self._fingerprint = ""
        """The state of the other cluster's markers when the decision to restore was made."""
        self._takeover: Takeover | None = None
        nodes = settings.nodes.keys() - set(options.skip)
        self._requester = pause.Requester(nodes, deploy_settings().stop_timeout_s)
        if selects_rows(vars(options)) or options.dry_run:
            super().run()
            return
        _check_can_pause(options.skip)
        node_client(main_alias()).refresh(timeout_s=settings.commit_timeout_s)
        options.before_deploy = not records.has_site()
        self._check_may_replace()
        self._check_locations()
        has_succeeded = False
        try:
            super().run()
            has_succeeded = True
            self._record_time()
        finally:
            self._requester.end(has_succeeded=has_succeeded)
        if options.if_empty:
            text = "The lost site was restored automatically, and its queued tasks were held."
            record_event(main_alias(), "restore", text)
        else:
            self._wait_until_serving()

    def _record_time(self) -> None:
        """Keep the containers from catching up on jobs whose records the restore has removed."""
        try:
            if self._takeover and self._takeover.is_automatic:
                bucket.record_restore(self._machine, self._takeover)
            else:
                records.create_table()
                records.write(records.RESTORED, [self._stopped_at, False])
        except Error as error:
            self.dialog.warn(f"A container that was stopped may repeat a recent job. {error}")

    def _check_may_replace(self) -> None:
        options = self.options
        if options.if_empty and records.has_site():
            raise OperationAborted("Nothing was changed, because the site already has data.")
        if options.file and not self.selects_run:
            self._check_import()

    def _check_import(self) -> None:
        options = self.options
        files = find_files(Path(options.file), options.exclude, may_mix_runs=options.newest_files)
        if records.has_site() and not options.replace:
            raise OperationAborted(
                "The site has already been started, so it may have data of its own. Nothing was "
                "changed. To replace all of its rows and uploads, add: --replace"
            )
        if names := read_from_all(files, enabled_schedules):
            self.dialog.warn(
                "These periodic tasks are enabled in the data, and will run as soon as the site "
                f"resumes:\n{format_list(names)}\nOn a copy, disable them in the admin."
            )
        if options.new_secret_key:
            return
        sessions = read_from_all(files, secret_key.read_sessions)
        remedy = "start the container with that SECRET_KEY."
        secret_key.confirm_for_running_site(
            sessions, os.environ.values(), Console(self.dialog), remedy
        )

    def _check_locations(self) -> None:
        """Make sure that the operator wants this cluster to continue the site in its locations."""
        if archive_claim.is_claimed():
            return
        if self.options.if_empty:
            watched = self._machine.read_published()
            self._fingerprint = watched.fingerprint if watched and watched.is_silent else ""
            return
        try:
            view = bucket.read(self._machine)
        except LocationError as error:
            raise OperationAborted(f"Nothing was changed. {error}") from None
        self._fingerprint = view.fingerprint
        if not (view.is_free or view.is_own):
            self._confirm_takeover(view)

    def _confirm_takeover(self, view: decision.Bucket) -> None:
        if not view.has_own_domain and not self.options.same_site:
            raise OperationAborted(
                f"Nothing was changed. {view.describe_other_site()} If this is the same site and "
                f"its volumes are lost, add --same-site. {decision.OWN_LOCATION_ADVICE}"
            )
        question = (
            f"{view.describe_other_site()} This cluster will take its place there, which is safe "
            "only if it is no longer running. Continue?"
        )
        if self.options.same_site:
            self.dialog.confirm(question)
        else:
            self.dialog.require(question, flag="--same-site")

    @property
    def site_options(self) -> SiteOptions:
        can_pause = deploy_settings().container or is_deployed_machine()
        return super().site_options._replace(can_pause=can_pause)

    def _may_be_copy(self) -> bool:
        # Staging and production share an image, so the name of the settings may not tell.
        return super()._may_be_copy() or bool(self.options.archive or self.options.same_site)

    def _is_held_until_deploy(self) -> bool:
        return False  # A container finds out by itself whether its code fits, and migrates.

    def _confirm(self, plan: RestorePlan, printer: RestorePrinter) -> Pause:
        if isinstance(plan, ReplacementPlan):
            _prepare_records(plan, is_automatic=self.options.if_empty)
        return super()._confirm(plan, printer)

    def stop_workers(self) -> None:
        self.dialog.say("Waiting for the workers and jobs of all containers to finish.")
        self._stopped_at = wall_time()
        self._requester.stop_workers()

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        # No container migrates during the pause, but another restore may have preceded it.
        if self.options.before_deploy and records.has_site():
            raise OperationAborted("Nothing was changed, because the site has data by now.")
        if self._fingerprint or self.options.if_empty:
            # The main database comes first, and its cluster is the one that has markers.
            databases = sorted(plan.databases, key=lambda item: item.alias != main_alias())
            origins = [database.origin for database in databases if database.origin]
            self._takeover = bucket.take_over_for_restore(
                self._machine,
                self._fingerprint,
                source=origins[0].cluster if origins else "",
                last_write_ms=max((origin.time_ms for origin in origins), default=0),
                is_automatic=self.options.if_empty,
            )
        self._requester.stop_web_servers(self._read_versions(plan))

    def _wait_until_serving(self) -> None:
        state = None
        for _ in polling(deploy_settings().timeout_s):
            state = State.read()
            if state is None or state.phase in {Phase.SERVING, Phase.REFUSED}:
                break
        if state and state.phase is not Phase.SERVING:
            raise OperationAborted(
                "The data has been restored, so don't repeat this command. However, this container "
                f"serves no visitors yet. {state.reason or 'Check its log.'}"
            )
        self.dialog.say("The site has been restored.")


def _prepare_records(plan: ReplacementPlan, *, is_automatic: bool) -> None:
    """Edit the records in the restored data, so that no crash can separate the two."""
    main = next((item for item in plan.databases if item.alias == main_alias()), None)
    if main is None:
        return
    with reporting_full_disk(main.path.parent), open_for_editing(main.path) as file:
        # Data from just before another restore has that restore's request for a pause. If the two
        # clusters' clocks happen to agree, the containers would wait for its outcome forever.
        records.delete_from_file(file, records.REQUEST)
        if is_automatic and main.origin:
            records.write_to_file(file, records.RESTORE_OMISSIONS, main.origin.omissions)


def _check_can_pause(skipped: list[str]) -> None:
    settings = get_settings()
    if is_deployed_machine():
        raise UsageError(
            "Nothing was changed, because this machine cannot pause the others. Instead, "
            f"{SERVER.instruction('restore', 'TIME')}."
        )
    if not deploy_settings().container:
        raise UsageError(
            "Nothing was changed, because only a site under 'raftdjango run' can be paused from "
            "here. Stop the web servers and workers on all machines, but not the raftnodes. Then "
            f"{OWN_TOOLS.instruction('restore', 'TIME')}, and start them again. To restore a "
            f"backup instead, {OWN_TOOLS.instruction('import', 'DIRECTORY', '--replace')}."
        )
    if invalid := set(skipped) - (settings.nodes.keys() - {settings.node_id}):
        raise UsageError(f"--skip names {min(invalid)}, which is not one of the other nodes.")
