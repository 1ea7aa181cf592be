"""Middleware that tells a load balancer whether to send requests to this machine.

A check fails only if another machine might serve the visitor. The first matching row gives the
status of `/raft/health`:

    this machine                                other machines                  status
    is ready for all databases                                                  ok
    is the only member                                                          read_only
    is a member in an outage, or without a raftnode                             not_ready
    cannot serve local reads                                                    not_ready
    can serve local reads                       one is ready                    not_ready
    can serve local reads                       none is known to be ready       read_only
    has no raftnode                             one can serve local reads       not_ready
    has no raftnode                             none is known to serve them     read_only

A member cannot tell an outage from being cut off, so the others might be serving. An election is
not an outage: requests wait for its end, and all machines take part in it at once. Without its
raftnode, a machine never passes unless its files are usable.

A machine that can serve local reads leaves the load balancer only in favor of a peer that it has
just probed. The status reports between members are not used for this, because they can be seconds
old: during an election, every machine could defer to another one that is no longer ready.

`/raft/health/writable` reports `not_ready` instead of `read_only`, so it never probes a peer.
`/raft/health?fallback` needs no proof of current data, so it omits the third row. It lets a proxy
reach some machine in an outage. Its path is that of the default check, so a proxy can keep using it
during an upgrade from release 0.9, or a rollback.

Code that a cutover has retired reports `retired`, and sends visitors the maintenance page. In a
container, it reports `maintenance` until another container serves (see `container/maintenance.py`).
A machine that a deploy has skipped reports `outdated` while a peer is ready. It still responds to
visitors, because they reach it only if no other machine takes them.
"""

from __future__ import annotations

import logging
import math
import os
import sqlite3
import threading
import time
from contextlib import closing, suppress
from enum import Enum, StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from asgiref.sync import sync_to_async
from django.db import DatabaseError
from django.http import HttpResponse, JsonResponse
from django.urls import get_resolver
from django.utils.log import log_response

from raftdjango.backends.node_client import kept_connections, outages, retirement
from raftdjango.backends.node_client.local_database import local_state
from raftdjango.backends.node_client.peer_probes import PeerProbes
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.node_client.sole_member import lists_only_this_machine
from raftdjango.backends.sqlite3.replication import component_overrides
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
from raftdjango.formats.data_dir.boot_marker import must_reapply_log
from raftdjango.formats.data_dir.corruption_report import is_corruption_reported
from raftdjango.formats.data_dir.divergence_marker import read_marker
from raftdjango.formats.data_dir.known_addresses import clone_reason
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.wire.status import established_groups
from raftdjango.middleware.base import Middleware
from raftdjango.middleware.maintenance_page import MAINTENANCE_HEADERS, MAINTENANCE_PAGE
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files import unsynced
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

    from raftdjango.formats.wire.status import Status

logger = logging.getLogger("raftdjango.requests")

HEALTH_PATH = "/raft/health"
WRITABLE_PATH = "/raft/health/writable"
METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
STATUS_TIMEOUT_S = 2.0
"""Time after which the raftnode is not asked for the status of any further database."""
CATCH_UP_TIMEOUT_S = 1.0
RETIREMENT_CACHE_S = 1.0
"""How long pages are served without checking again. The backend checks every write."""

T = TypeVar("T")

RESULT_LIFETIME_S = 0.5
"""How long a result is reused. A longer time would delay the proxy's reaction to a failure."""
STALE_S_MAX = 3.0
"""How long a result is reused while another thread is already computing the next one."""


class MachineStatus(StrEnum):
    """The value of `status` in the response."""

    OK = "ok"
    READ_ONLY = "read_only"
    NOT_READY = "not_ready"
    DRAINING = "draining"
    RETIRED = "retired"
    OUTDATED = "outdated"
    MAINTENANCE = "maintenance"


class _Check(Enum):
    DEFAULT = auto()
    WRITABLE = auto()
    FALLBACK = auto()


class HealthCheckMiddleware(Middleware):
    """Responds to `/raft/health` and `/raft/health/writable`. It must be first in `MIDDLEWARE`."""

    _answers_health_checks = True
    """Tells `consistency/health_checks.py` that requests for these URLs never reach a view."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        super().__init__(get_response)
        self._peers = PeerProbes()
        self._statuses = PerProcess(lambda: SharedResult(lambda: _local_statuses(_aliases())))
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
        check = _requested_check(request)
        status = self._machine_status(check)
        is_in_service = status is MachineStatus.OK or (
            check is not _Check.WRITABLE
            and status in {MachineStatus.READ_ONLY, MachineStatus.MAINTENANCE}
        )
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

    def _machine_status(self, check: _Check) -> MachineStatus:
        if not self._urlconf_loads():
            return MachineStatus.NOT_READY
        status = self._database_status(check)
        if status is MachineStatus.OK:
            self._mark_up_to_date()
        # Check this last, because a raftnode that has just caught up may have applied a cutover.
        if self._is_retired():
            return _retired_status()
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

    def _database_status(self, check: _Check) -> MachineStatus:
        statuses = self._statuses.get().get()
        if _can_write(statuses):
            has_proof = check is _Check.FALLBACK or all(map(_gets_proof, _aliases()))
            return MachineStatus.OK if has_proof else MachineStatus.NOT_READY
        if check is not _Check.WRITABLE and self._is_best_choice(check, statuses):
            return MachineStatus.READ_ONLY
        return MachineStatus.NOT_READY

    def _is_best_choice(self, check: _Check, statuses: list[Status] | None) -> bool:
        """Return whether a machine that is not ready should get visitors nevertheless."""
        aliases = _aliases()
        if len(get_settings().nodes) == 1 and all(map(_is_sole_member, aliases)):
            return all(map(_is_file_usable, aliases))
        if check is _Check.DEFAULT and _is_in_outage(statuses):
            return False
        if statuses is None:
            is_usable = all(map(_is_file_usable, aliases))
            return is_usable and not self._peers.any_peer_passes("reads", get_settings())
        return _can_read(statuses) and not self._peers.any_peer_passes("ready", get_settings())


def _is_health_check(request: HttpRequest) -> bool:
    """Return whether `HealthCheckMiddleware` responds to a request itself."""
    return request.path_info in {HEALTH_PATH, WRITABLE_PATH} and request.method in METHODS


def _requested_check(request: HttpRequest) -> _Check:
    if request.path_info == WRITABLE_PATH:
        return _Check.WRITABLE
    return _Check.FALLBACK if "fallback" in request.GET else _Check.DEFAULT


def _retired_status() -> MachineStatus:
    # A container drains as soon as another one might serve.
    is_last_resort = deploy_settings().container and not _is_draining()
    return MachineStatus.MAINTENANCE if is_last_resort else MachineStatus.RETIRED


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


def _is_in_outage(statuses: list[Status] | None) -> bool:
    """Return whether this is a member whose reads would fail, rather than wait for an election."""
    if is_replica(get_settings().data_dir):
        return False
    return statuses is None or any(status.get("read_only") for status in statuses)


def _gets_proof(alias: str) -> bool:
    """Return whether reads work again, if one has failed in this process.

    A raftnode that hears its leader is ready, even if its own messages no longer arrive there.
    """
    if not outages.is_known(alias) or is_replica(get_settings().data_dir):
        return True
    try:
        with closing(SocketClient(alias, pooled=True)) as client:
            client.refresh(timeout_s=CATCH_UP_TIMEOUT_S, may_skip_migration=True, retry=False)
    except DatabaseError:
        outages.record_failure(alias)
        return False
    outages.record_success(alias)
    return True


def _is_sole_member(alias: str) -> bool:
    with suppress(sqlite3.Error, OSError), kept_connections.reading(alias) as database:
        return lists_only_this_machine(lambda sql: database.execute(sql).fetchall())
    return False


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


class SharedResult(Generic[T]):
    """Calls a function in at most one thread at a time, and reuses its result."""

    _value: T

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute = compute
        self._mutex = threading.Lock()
        self._computed_at = -math.inf

    def get(self) -> T:
        """Return a recent result. This takes at most as long as one call of the function."""
        requested_at = time.monotonic()
        if self._mutex.acquire(blocking=requested_at - self._computed_at >= STALE_S_MAX):
            try:
                if requested_at - self._computed_at >= RESULT_LIFETIME_S:
                    self._value = self._compute()
                    self._computed_at = time.monotonic()
            finally:
                self._mutex.release()
        return self._value
