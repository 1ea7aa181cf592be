"""A full restore in a container: the lease that pauses the site, and the claim on its bucket."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

from django.db import DatabaseError, Error
from django.db.models import Max

from raftdjango.conf import get_settings, main_alias
from raftdjango.hosting.container import bucket, decision, pause, records
from raftdjango.hosting.container.machine import Machine
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.node.applier import open_for_editing
from raftdjango.ops import archive_claim
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.container import Phase, State
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore import pauses, procedure
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files.locations import LocationError
from raftdjango.utils.polling import polling
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from raftdjango.formats.archive.markers import Takeover
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.listener import RestoreListener
    from raftdjango.ops.restore.plan import Replacement, ReplacementPlan
    from raftdjango.ops.restore.request import RestoreRequest


def restore_in_container(
    request: RestoreRequest, listener: RestoreListener, dialog: Dialog
) -> None:
    """Run a full restore with a `LeasePause`, and wait until this container serves again."""
    settings = get_settings()
    if invalid := set(request.skipped_nodes) - (settings.nodes.keys() - {settings.node_id}):
        raise UsageError(f"--skip names {min(invalid)}, which is not one of the other nodes.")
    node_client(main_alias()).refresh(timeout_s=settings.commit_timeout_s)
    request = replace(request, is_before_start=not records.has_site())
    if request.is_automatic and not request.is_before_start:
        raise OperationAborted("Nothing was changed, because the site already has data.")
    # The main database's cluster is the one that has markers in the bucket.
    has_main = request.all_databases or request.alias == main_alias()
    fingerprint = _check_locations(request, dialog) if has_main else ""
    procedure.restore(request, listener, dialog, LeasePause(request, dialog, fingerprint))
    if request.is_automatic:
        text = "The lost site was restored automatically, and its queued tasks were held."
        record_event(main_alias(), "restore", text)
    elif has_main or not request.is_before_start:
        _wait_until_serving()
        dialog.say("The site has been restored.")


class LeasePause:
    """Pauses all containers with a request that expires if the restore dies (see `pause.py`)."""

    is_automatic: ClassVar[bool] = True

    def __init__(self, request: RestoreRequest, dialog: Dialog, fingerprint: str) -> None:
        """`fingerprint` is the result of `_check_locations()`."""
        self._request = request
        self._dialog = dialog
        self._fingerprint = fingerprint
        self._takeover: Takeover | None = None
        nodes = get_settings().nodes.keys() - set(request.skipped_nodes)
        self._requester = pause.Requester(nodes, deploy_settings().stop_timeout_s)

    def stop_workers(self, plan: ReplacementPlan) -> None:
        self._dialog.say("Waiting for the workers and jobs of all containers to finish.")
        requested_at = wall_time()
        self._requester.stop_workers()
        # A job may have started before its container saw the request.
        stopped_at = max(requested_at, _last_job_start(plan.timeout_s))
        for database in plan.databases:
            if database.alias == main_alias():
                self._edit_records(database, plan, stopped_at)

    def _edit_records(self, main: Replacement, plan: ReplacementPlan, stopped_at: float) -> None:
        """Edit the records in the restored data, so that no crash can separate the two."""
        is_automatic = self._request.is_automatic
        with reporting_full_disk(main.path.parent), open_for_editing(main.path) as file:
            # Data from just before another restore has that restore's request for a pause. If the
            # two clusters' clocks happen to agree, the containers would wait for it forever.
            records.delete_from_file(file, records.REQUEST)
            # The restore removes the records of recent jobs, which would then run again.
            records.write_to_file(file, records.RESTORED, [stopped_at, is_automatic])
            if is_automatic and main.origin:
                records.write_to_file(file, records.RESTORED_UNTIL, _last_write_ms(plan))
                records.write_to_file(file, records.RESTORE_OMISSIONS, main.origin.omissions)

    def stop_web_servers(self, plan: ReplacementPlan) -> None:
        # No container migrates during the pause, but another restore may have preceded it.
        if self._request.is_before_start and records.has_site():
            raise OperationAborted("Nothing was changed, because the site has data by now.")
        if self._fingerprint or self._request.is_automatic:
            databases = sorted(plan.databases, key=lambda item: item.alias != main_alias())
            self._takeover = bucket.take_over_for_restore(
                Machine(),
                self._fingerprint,
                source=next((item.origin.cluster for item in databases if item.origin), ""),
                last_write_ms=_last_write_ms(plan),
                is_automatic=self._request.is_automatic,
            )
        self._requester.stop_web_servers(pauses.read_versions(plan))

    def resume(self, plan: ReplacementPlan, *, has_succeeded: bool) -> None:
        try:
            if has_succeeded and self._takeover:
                with suppress(Error):  # `bucket.claim()` tries again.
                    bucket.record_restore(Machine(), self._takeover)
        finally:
            self._requester.end(has_succeeded=has_succeeded)


def _last_write_ms(plan: ReplacementPlan) -> int:
    return max((item.origin.time_ms for item in plan.databases if item.origin), default=0)


def _last_job_start(timeout_s: float) -> float:
    """Return when any container last started a job, or 0."""
    alias = lock_database_alias()
    node_client(alias).refresh(timeout_s=timeout_s)
    # A wrong clock may have left a run in the future, which must not suspend the jobs until then.
    runs = JobRun.objects.using(alias).filter(started_ms__lte=1000 * wall_time())
    try:
        return float(runs.aggregate(last=Max("started_ms"))["last"] or 0) / 1000
    except DatabaseError:  # An empty or corrupt database is a reason to restore.
        return 0


def _check_locations(request: RestoreRequest, dialog: Dialog) -> str:
    """Make sure that the operator wants this cluster to continue the site in its locations.

    Return the state of the other cluster's markers at the time of that decision, or "".
    """
    if archive_claim.is_claimed():
        return ""
    if request.is_automatic:
        watched = Machine().read_published()
        return watched.fingerprint if watched and watched.is_silent else ""
    try:
        view = bucket.read(Machine())
    except LocationError as error:
        raise OperationAborted(f"Nothing was changed. {error}") from None
    if not (view.is_free or view.is_own):
        _confirm_takeover(view, dialog, is_same_site=request.same_site)
    return view.fingerprint


def _confirm_takeover(view: decision.Bucket, dialog: Dialog, *, is_same_site: bool) -> None:
    if not view.has_own_domain and not is_same_site:
        raise OperationAborted(
            f"Nothing was changed. {view.describe_other_site()} If this is the same site and "
            f"its volumes are lost, add --same-site. {decision.OWN_LOCATION_ADVICE}"
        )
    question = (
        f"{view.describe_other_site()} This cluster will take its place there, which is safe "
        "only if it is no longer running. Continue?"
    )
    if is_same_site:
        dialog.confirm(question)
    else:
        dialog.require(question, flag="--same-site")


def _wait_until_serving() -> None:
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
