"""A context processor that provides the cluster status shown in the footer of each page."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, DatabaseError
from django.utils.functional import SimpleLazyObject

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.models import State
from raftdjango.ops.health.status import Unreachable, get_status

if TYPE_CHECKING:
    from django.http import HttpRequest

    from raftdjango.wire.status import Status

STATUS_TIMEOUT_S = 0.5
STATUS_CACHE_TTL_S = 0.5


@dataclass(frozen=True)
class Footer:
    """The cluster status displayed in the page footer."""

    node: str
    leader: str | None = None
    role: str | None = None
    applied_index: int | None = None
    nodes: tuple[str, ...] = ()
    replicated: bool = True
    problem: str | None = None


class _StatusCache:
    """A per-process cache of the local raftnode's status, refreshed at most twice per second."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._fetched_at = -STATUS_CACHE_TTL_S
        self._status: Status = {}
        self._problem: str | None = None

    def get(self) -> tuple[Status, str | None]:
        """Return `(status, None)`, or `({}, error_message)` if the raftnode is unreachable."""
        with self._lock:
            if time.monotonic() - self._fetched_at >= STATUS_CACHE_TTL_S:
                self._status, self._problem = self._fetch()
                self._fetched_at = time.monotonic()
            return self._status, self._problem

    def _fetch(self) -> tuple[Status, str | None]:
        try:
            return get_status(DEFAULT_DB_ALIAS, timeout_s=STATUS_TIMEOUT_S), None
        except Unreachable as error:
            return {}, str(error)


_status = _StatusCache()


def _applied_index() -> int | None:
    try:
        return State.objects.using(DEFAULT_DB_ALIAS).values_list("applied_index", flat=True).first()
    except DatabaseError:  # No entry has been applied to this database yet.
        return None


def build_footer() -> Footer:
    """Build the footer from the local raftnode's status and the local database's applied index."""
    settings = get_settings()
    if DEFAULT_DB_ALIAS not in replicated_aliases():
        return Footer(node=settings.node_id, replicated=False)
    status, problem = _status.get()
    return Footer(
        node=settings.node_id,
        leader=status.get("leader"),
        role=status.get("role"),
        applied_index=_applied_index(),
        nodes=tuple(sorted(settings.nodes)),
        problem=problem,
    )


def cluster(request: HttpRequest) -> dict[str, Any]:
    """Add the footer to the template context as `cluster`.

    The value is lazy, so pages without a footer don't query the raftnode.
    """
    return {"cluster": SimpleLazyObject(build_footer)}
