"""Record the cluster page's actions in Django's admin log.

The admin log is a database table, and operators often run actions precisely when this machine
cannot write. A background thread therefore writes the log entry, and keeps retrying after the
response has been sent.
"""

from __future__ import annotations

import logging
import time
from threading import Event, Thread
from typing import Any

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import DatabaseError, connections
from django.utils import timezone
from django.utils.translation import gettext

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.exceptions import ReplicationError
from raftdjango.models import Cluster

logger = logging.getLogger("raftdjango.admin")

WRITE_TIMEOUT_S = 1.0
"""Maximum time that a request waits for its log entry to be written."""
RETRY_INTERVAL_S = 2.0
RETRY_TIMEOUT_S = 3600.0


def log_action(
    user: Any, subcommand: str, alias: str, node: str, result: str, *, has_failed: bool
) -> bool:
    """Log an action and its result. Return whether the admin log entry has been written yet."""
    action = f"{subcommand} {node} ({alias})" if node else f"{subcommand} ({alias})"
    if has_failed:
        action = gettext("%(action)s, failed") % {"action": action}
    # Log a warning, because the default logging configuration discards lower levels.
    logger.warning(
        "User %r ran the admin action %r. Result: %r", user.get_username(), action, result
    )
    fields = {
        "action_time": timezone.now(),
        "user_id": user.pk,
        "object_id": alias,
        "object_repr": action[:200],
        "action_flag": CHANGE,
        "change_message": result,
    }
    written = Event()
    Thread(
        target=_write_entry, args=(fields, written), name="raftdjango-admin-log", daemon=True
    ).start()
    return written.wait(WRITE_TIMEOUT_S)


@unchecked()
def _write_entry(fields: dict[str, Any], written: Event) -> None:
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            # An earlier attempt with an uncertain outcome may already have created the entry.
            LogEntry.objects.get_or_create(
                content_type=ContentType.objects.get_for_model(Cluster), **fields
            )
            break
        except DatabaseError as error:
            if not isinstance(error, ReplicationError) or time.monotonic() > deadline:
                logger.error(
                    "Could not record the action %r in the admin log: %s",
                    fields["object_repr"],
                    error,
                )
                return
        finally:
            connections.close_all()  # A resync may replace the database file between attempts.
        time.sleep(RETRY_INTERVAL_S)
    written.set()
