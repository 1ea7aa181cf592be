"""Middleware that tells a load balancer whether to send requests to this machine.

The first matching row gives the status:

    this machine's raftnode        other machines                  status
    is ready for all databases                                     ok
    cannot serve reads                                             not_ready
    can serve reads                one is ready                    not_ready
    can serve reads                none is known to be ready       read_only
    does not respond               one can serve reads             not_ready
    does not respond               none is known to serve reads    read_only if the files are usable

A machine that can serve reads leaves the load balancer only in favor of a peer that it has just
probed. The status reports between members are not used for this, because they can be seconds old:
during an election, every machine could defer to another one that is no longer ready.

A machine whose raftnode does not respond cannot know how stale its data is, so it is a last resort.

The strict URL, `/raft/health/writable`, reports `not_ready` instead of `read_only`, so it never
probes a peer. A machine cannot tell a partition from dead peers, but a proxy that asks every
machine can.

Code that a cutover has retired reports `retired`, and sends visitors the maintenance page. A
machine that a deploy has skipped reports `outdated` while a peer is ready. It still responds
to visitors, because they reach it only if no other machine takes them.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import closing, suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.db import DatabaseError
from django.http import HttpResponse, JsonResponse
from django.urls import get_resolver
from django.utils.log import log_response

from raftdjango.backends.sqlite3.replication import component_overrides
from raftdjango.client import kept_connections, retirement
from raftdjango.client.local_database import local_state
from raftdjango.client.peer_probes import PeerProbes
from raftdjango.client.socket import SocketClient
from raftdjango.conf import (
    DRAIN_DIR_VARIABLE,
    UP_TO_DATE_FILE_VARIABLE,
    database_path,
    get_settings,
    group_of,
    main_alias,
    raw_settings,
    replicated_aliases,
)
from raftdjango.data_dir.boot_marker import must_reapply_log
from raftdjango.data_dir.corruption_report import is_corruption_reported
from raftdjango.data_dir.divergence_marker import read_marker
from raftdjango.data_dir.known_addresses import clone_reason
from raftdjango.fileio import unsynced
from raftdjango.fileio.forks import PerProcess
from raftdjango.machine.polling import polling
from raftdjango.middleware.base import Middleware
from raftdjango.middleware.maintenance_page import MAINTENANCE_HEADERS, MAINTENANCE_PAGE
from raftdjango.middleware.shared_result import SharedResult
from raftdjango.wire.status import established_groups

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.requests")

HEALTH_PATH = "/raft/health"
WRITABLE_PATH = "/raft/health/writable"
METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
STATUS_TIMEOUT_S = 2.0
"""Time after which the raftnode is not asked for the status of any further database."""
CATCH_UP_TIMEOUT_S = 1.0
START_TIMEOUT_S = 1.0
"""How long a check waits until the site's only raftnode can serve reads."""
START_POLL_INTERVAL_S = 0.05
RETIREMENT_CACHE_S = 1.0
"""How long pages are served without checking again. The backend checks every write."""


class MachineStatus(StrEnum):
    """The value of `status` in the response."""

    OK = "ok"
    READ_ONLY = "read_only"
    NOT_READY = "not_ready"
    DRAINING = "draining"
    RETIRED = "retired"
    OUTDATED = "outdated"
    MAINTENANCE = "maintenance"
    """Only the proxy reports this status."""


class HealthCheckMiddleware(Middleware):
    """Responds to `/raft/health` and `/raft/health/writable`. It must be first in `MIDDLEWARE`."""

    _answers_health_checks = True
    """Tells `consistency/health_checks.py` that requests for these URLs never reach a view."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        super().__init__(get_response)
        self._peers = PeerProbes()
        self._statuses = PerProcess(lambda: SharedResult(_settled_statuses))
        self._has_logged_urlconf_error = False
        self._release = retirement.current_release()
        self._next_retirement_check_at = 0.0
        if self._release is not None:
            kept_connections.start_keeping()

    def __call__(self, request: HttpRequest) -> Any:
        """Respond to a health check, and pass any other request on."""
        if _is_health_check(request):
            respond = self._respond
        elif time.monotonic() >= self._next_retirement_check_at and self._is_retired():
            respond = _maintenance_page
        else:
            return self.get_response(request)
        if self._async:
            return sync_to_async(respond, thread_sensitive=False)(request)
        return respond(request)

    def _is_retired(self) -> bool:
        is_retired = self._release is not None and retirement.is_retired(self._release)
        self._next_retirement_check_at = 0 if is_retired else time.monotonic() + RETIREMENT_CACHE_S
        return is_retired

    def _respond(self, request: HttpRequest) -> HttpResponseBase:
        status = self._machine_status(needs_writes=request.path_info == WRITABLE_PATH)
        is_in_service = status in {MachineStatus.OK, MachineStatus.READ_ONLY}
        response = JsonResponse(
            {"status": status},
            status=200 if is_in_service else 503,
            headers={"Cache-Control": "no-store"},
        )
        # Without a length, Caddy sends the headers before it has read the body. HAProxy then
        # disconnects, and Caddy logs an error for the health check.
        response["Content-Length"] = len(response.content)
        _log_quietly(request, response, status)
        return response

    def _machine_status(self, *, needs_writes: bool) -> MachineStatus:
        if not self._urlconf_loads():
            return MachineStatus.NOT_READY
        status = self._database_status(needs_writes=needs_writes)
        if status is MachineStatus.OK:
            self._mark_up_to_date()
        # Check this last, because a raftnode that has just caught up may have applied a cutover.
        if self._is_retired():
            return MachineStatus.RETIRED
        # A deploy waits for `draining` to learn that the machine can be put back into service.
        if status is not MachineStatus.NOT_READY and _is_draining():
            return MachineStatus.DRAINING
        if status is MachineStatus.OK and self._defers_to_newer_release():
            return MachineStatus.OUTDATED
        return status

    def _defers_to_newer_release(self) -> bool:
        if self._release is None or not retirement.is_outdated(self._release):
            return False
        return self._peers.any_peer_passes("ready", get_settings())

    def _mark_up_to_date(self) -> None:
        """Let a proxy that has just started send visitors here, unless a deploy was missed."""
        marker = os.environ.get(UP_TO_DATE_FILE_VARIABLE)
        # After an error, the next health check tries again.
        with suppress(DatabaseError, OSError):
            if not marker or Path(marker).exists():
                return
            # A raftnode counts as ready while it is a few entries behind.
            with closing(SocketClient(main_alias(), pooled=True)) as client:
                client.refresh(timeout_s=CATCH_UP_TIMEOUT_S)
            if self._release is None or not retirement.is_replaced(self._release):
                unsynced.touch(Path(marker))

    def _urlconf_loads(self) -> bool:
        try:
            get_resolver().url_patterns  # noqa: B018 - Accessing the property imports the URLconf.
        except Exception:
            if not self._has_logged_urlconf_error:
                self._has_logged_urlconf_error = True
                logger.exception("The health check failed because the URLconf cannot be loaded.")
            return False
        return True

    def _database_status(self, *, needs_writes: bool) -> MachineStatus:
        statuses = self._statuses.get().get()
        if _can_write(statuses):
            return MachineStatus.OK
        if needs_writes:
            return MachineStatus.NOT_READY
        if statuses is None:
            return self._status_without_raftnode(_aliases())
        if not _can_read(statuses):
            return MachineStatus.NOT_READY
        if self._peers.any_peer_passes("ready", get_settings()):
            return MachineStatus.NOT_READY
        return MachineStatus.READ_ONLY

    def _status_without_raftnode(self, aliases: list[str]) -> MachineStatus:
        if not all(map(_is_file_usable, aliases)):
            return MachineStatus.NOT_READY
        if self._peers.any_peer_passes("reads", get_settings()):
            return MachineStatus.NOT_READY
        return MachineStatus.READ_ONLY


def _is_health_check(request: HttpRequest) -> bool:
    """Return whether `HealthCheckMiddleware` responds to a request itself."""
    return request.path_info in {HEALTH_PATH, WRITABLE_PATH} and request.method in METHODS


def _maintenance_page(request: HttpRequest) -> HttpResponseBase:
    response = HttpResponse(MAINTENANCE_PAGE, status=503, headers=MAINTENANCE_HEADERS)
    _log_quietly(request, response, MachineStatus.RETIRED)
    return response


def _log_quietly(request: HttpRequest, response: HttpResponse, status: MachineStatus) -> None:
    # Django logs a response only once. Without this call, it would log every 503 response as an
    # error, and email it to ADMINS.
    log_response(
        "Health check: %s",
        status.value,
        response=response,
        request=request,
        logger=logger,
        level="debug",
    )


def _aliases() -> list[str]:
    # Test databases have no raftnode.
    return [alias for alias in replicated_aliases() if alias not in component_overrides]


def _can_write(statuses: list[Status] | None) -> bool:
    if statuses is None:
        # Without `NODES`, the next write starts a raftnode on demand.
        return not raw_settings().get("NODES")
    return all(status.get("ready") for status in statuses)


def _can_read(statuses: list[Status]) -> bool:
    return all(status.get("may_serve_reads") for status in statuses)


def _settled_statuses() -> list[Status] | None:
    """Return `_local_statuses()`, but give the site's only raftnode time to start.

    It is restarted when one container takes a volume over from another. Requests wait for it, but
    one failed check could make the proxy reject all visitors until its next check.
    """
    timeout_s = START_TIMEOUT_S if len(get_settings().nodes) == 1 else 0
    for _ in polling(timeout_s, START_POLL_INTERVAL_S):
        statuses = _local_statuses(_aliases())
        if statuses is None or _can_read(statuses):
            break
    return statuses


def _local_statuses(aliases: list[str]) -> list[Status] | None:
    """Return the statuses that determine the raftnode's health, or None if it does not respond."""
    deadline = time.monotonic() + STATUS_TIMEOUT_S
    statuses = {}
    for alias in aliases:
        if time.monotonic() > deadline:
            return None
        try:
            with closing(SocketClient(alias, pooled=True)) as client:
                statuses[alias] = client.readiness()
        except DatabaseError as error:
            logger.debug("The raftnode did not return the status of %r: %s", alias, error)
            return None
    return list(established_groups(statuses).values())


def _is_file_usable(alias: str) -> bool:
    """Return whether a database has the cluster's data, and no marker file reports a problem."""
    settings = get_settings()
    group_dir = settings.group_dir(group_of(alias))
    try:
        # A kept connection could answer from its cache although the file can no longer be opened.
        state = local_state(database_path(alias))
        if state is None or not state.applied_index:
            return False
        marker = read_marker(group_dir)
        return not (
            marker.differs
            or marker.has_lost_commits
            or must_reapply_log(group_dir)
            or is_corruption_reported(group_dir)
            or clone_reason(settings.data_dir, state.cluster_id or b"")
        )
    except OSError:
        return False


def _is_draining() -> bool:
    directory = os.environ.get(DRAIN_DIR_VARIABLE)
    if not directory:
        return False
    try:
        return bool(os.listdir(directory))  # noqa: PTH208
    except OSError:
        return False
