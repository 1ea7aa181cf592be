"""Decides whether a request for the cluster page can trust this machine's sessions and users.

Operators need the page most in an outage, so it waits only briefly for proof that those databases
are current. Without proof, the user's access may have been revoked on the other machines. The
request then reads the local data, and may only show the status. It must not write either, because
middleware that saves `request.user` could undo the revocation.
"""

from __future__ import annotations

import re
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from django.contrib.auth import get_user_model
from django.db import Error, connections, router

from raftdjango.backends.node_client import waits
from raftdjango.backends.node_client.sole_member import is_sole_member
from raftdjango.backends.sqlite3.lookups import wrapping_queries
from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.conf import followed_alias, replicated_aliases
from raftdjango.consistency import local
from raftdjango.consistency.sessions import session_aliases
from raftdjango.exceptions import ClusterUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest

PAGE_TIMEOUT_S = 1.0
ACTION_TIMEOUT_S = 3.0
"""An action waits for an election, whereas the page repairs itself with its next update."""
_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)


def check(request: HttpRequest) -> ExitStack:
    """Ask for the proofs. If any is missing, reject writes until the result is closed."""
    # Parsing the query string could raise an error that Django does not handle at this point.
    is_action = request.method == "POST" or "verb=" in request.META.get("QUERY_STRING", "")
    timeout_s = ACTION_TIMEOUT_S if is_action else PAGE_TIMEOUT_S
    aliases = {followed_alias(router.db_for_read(get_user_model())), *session_aliases()}
    proofs = {
        alias: _prove(alias, timeout_s) for alias in aliases.intersection(replicated_aliases())
    }
    request._raftdjango_proofs = proofs  # type: ignore[attr-defined]
    stack = ExitStack()
    if unproven_aliases(request):
        for alias in replicated_aliases():
            stack.enter_context(wrapping_queries(connections[alias], _reject_writes))
    return stack


def reading_locally(request: HttpRequest) -> ExitStack:
    """Skip further waits for the proven databases or, if a proof is missing, for all databases."""
    stack = ExitStack()
    for alias in [None] if unproven_aliases(request) else _proofs(request):
        stack.enter_context(local(alias))
    return stack


def unproven_aliases(request: HttpRequest) -> list[str]:
    """Return the databases of sessions and users that the request reads without proof."""
    return [alias for alias, is_proven in _proofs(request).items() if not is_proven]


def _proofs(request: HttpRequest) -> dict[str, bool]:
    return getattr(request, "_raftdjango_proofs", {})


def _prove(alias: str, timeout_s: float) -> bool:
    connection = connections[alias]
    try:
        connection.ensure_connection()
        is_test_database = alias in component_overrides
        if is_test_database or not is_sole_member(
            alias, connection.connection.rows, time.monotonic()
        ):
            consistency = replication_of(connection).consistency
            with waits.waiting(alias):
                consistency.refresh(timeout_s, may_skip_migration=True, retry=False)
    except Error:
        return False
    return True


def _reject_writes(execute: Callable[..., Any], sql: Any, *args: Any) -> Any:
    if _WRITE.match(str(sql)):
        raise ClusterUnavailable(
            "Nothing was written: This request for the cluster page has read data that may be "
            "stale. Middleware that writes must skip this page, or catch ClusterUnavailable."
        )
    return execute(sql, *args)
