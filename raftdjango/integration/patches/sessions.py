"""Deletes expired sessions, which Django leaves to a `clearsessions` job that few sites set up.

Only a new session makes the table grow, so a new session starts the cleanup. This needs no
scheduler, and costs an idle site nothing. The cleanup runs in a thread, so that it neither delays
the visitor nor becomes part of the view's transaction.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from inspect import getattr_static
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends import db
from django.contrib.sessions.models import Session
from django.db import Error, connections, transaction
from django.utils import timezone

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.testing import runs

logger = logging.getLogger("raftdjango.requests")

INTERVAL_S = 60.0
"""Minimum time between two cleanups by the same process."""
GRACE_PERIOD = timedelta(hours=1)
"""A request that loaded a session just before it expired may still extend it, and clocks differ."""
BATCH_ROWS = 100
PAUSE_S = 0.2
"""The pause between batches, which leaves the write lock to the site's own transactions."""

_due_at: dict[str, float] = {}
"""The monotonic time of the next cleanup, by alias. A race only causes a redundant cleanup."""


def on_session_saved(*, created: bool, raw: bool, using: str, **kwargs: Any) -> None:
    """Start a cleanup if one is due. This function receives the `post_save` signal."""
    if not created or raw or time.monotonic() < _due_at.get(using, 0.0):
        return
    _due_at[using] = time.monotonic() + INTERVAL_S
    # In a test run, the thread could outlive its test, or even the test database.
    if using in replicated_aliases() and not runs.has_started() and _may_delete():
        with suppress(RuntimeError):  # A shortage of threads must not fail the login.
            threading.Thread(
                target=_clean_up, args=[using], name="raftdjango-sessions", daemon=True
            ).start()


def _may_delete() -> bool:
    """Return False if the project has its own rules for expiry, or data that refers to sessions."""
    store = import_module(settings.SESSION_ENGINE).SessionStore
    return (
        get_settings().clear_sessions
        and getattr_static(store, "clear_expired", None) is vars(db.SessionStore)["clear_expired"]
        and not any(field.is_relation for field in Session._meta.get_fields(include_hidden=True))
    )


@untraced()
@unchecked()
def _clean_up(using: str) -> None:
    expired = Session.objects.using(using).filter(expire_date__lt=timezone.now() - GRACE_PERIOD)
    try:
        while keys := list(expired.values_list("pk", flat=True)[:BATCH_ROWS]):
            _due_at[using] = time.monotonic() + INTERVAL_S
            # The keys come from a read that may be stale, so check the expiry again.
            with transaction.atomic(using=using):
                deleted_count, _ = expired.filter(pk__in=keys).delete()
            if deleted_count < BATCH_ROWS:
                return  # Either nothing is left, or another process is doing the same work.
            time.sleep(PAUSE_S)
    except Error as error:
        logger.warning("Expired sessions could not be deleted. This will be retried: %s", error)
    finally:
        connections.close_all()
