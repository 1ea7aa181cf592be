"""Keeps an outage from sending `ADMINS` an email for every request or task that fails.

Django sends each of those emails while the visitor waits. They would also use up the mail server's
quota, which the alert needs. So `AdminEmailHandler` skips the log records of an outage, and a
thread decides whether anybody must be told:

* If this machine runs the alert service and the cluster is unhealthy, that service reports it.
  The same holds if a cutover has retired this code, which is a problem only if it keeps running.
* Otherwise, the machine sends one email an hour. That covers a site without the service, and errors
  that the service cannot see, such as timeouts for the write lock of a healthy cluster.

Other log handlers, such as the journal's or Sentry's, still get every record.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from django.conf import settings
from django.db import DatabaseError, connections

from raftdjango.backends.node_client import retirement
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import OUTAGE_ERRORS, last_outage_error
from raftdjango.formats.data_dir.email_markers import claim_outage_email, has_alert_service
from raftdjango.formats.wire.status import Health
from raftdjango.testing import runs
from raftdjango.utils.advice import instruction
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.requests")

EMAIL_INTERVAL_S = 3600
DECISION_INTERVAL_S = 60
RESPONSE_DELAY_MAX_S = 5
"""The longest time between an error and the response into which a view has converted it."""
STATUS_TIMEOUT_S = 2
CAUSES_MAX = 20
"""A chain of exceptions can have a cycle."""


def limit_outage_emails(handle: Callable[..., object]) -> Callable[..., object]:
    """Wrap `AdminEmailHandler.handle()`.

    Wrapping `emit()` would not do, because its callers wait for each other's emails.
    """

    @functools.wraps(handle)
    def wrapper(self: logging.Handler, record: logging.LogRecord) -> object:
        if not settings.ADMINS or not _is_about_outage(record):
            return handle(self, record)
        if self.filter(record):
            _reporter.get().report(record, functools.partial(handle, self))
        return False

    return wrapper


def _is_about_outage(record: logging.LogRecord) -> bool:
    if record.exc_info and record.exc_info[1] is not None:
        return _is_caused_by_outage(record.exc_info[1])
    # Django logs every 5xx response, but doesn't know the exception if other code has caught it.
    # `ClusterErrorMiddleware` does that, and so do many exception handlers for REST framework.
    if getattr(record, "status_code", None) in range(500, 600):
        elapsed_s: float = time.monotonic() - last_outage_error.created_at
        return elapsed_s < RESPONSE_DELAY_MAX_S
    return any(map(_is_caused_by_outage, record.args or ()))


def _is_caused_by_outage(error: object) -> bool:
    for _ in range(CAUSES_MAX):
        if not isinstance(error, BaseException):
            break
        if isinstance(error, OUTAGE_ERRORS):
            return True
        # A request that a cutover has overtaken may query a column that no longer exists.
        if isinstance(error, DatabaseError) and _is_retired():
            return True
        error = error.__cause__ or error.__context__
    return False


class _Reporter:
    """Sends the outage emails of one process."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._next_decision_at = -math.inf

    def report(self, record: logging.LogRecord, send: Callable[..., object]) -> None:
        """Have an email sent about the record if one is due, without waiting for it."""
        with self._mutex:
            if time.monotonic() < self._next_decision_at:
                return
            self._next_decision_at = time.monotonic() + DECISION_INTERVAL_S
        summary = _summarize(record)
        if runs.has_started():  # A thread would put the email into the outbox of a later test.
            send(summary)
            return
        # This is not a daemon thread, so that a management command does not exit before its email.
        thread = threading.Thread(
            target=self._send_if_due, args=(summary, send), name="raftdjango-email", daemon=False
        )
        with suppress(RuntimeError):  # The system may have run out of threads.
            thread.start()

    def _send_if_due(self, summary: logging.LogRecord, send: Callable[..., object]) -> None:
        try:
            data_dir = get_settings().data_dir
            if has_alert_service(data_dir) and (_is_retired() or not _is_cluster_healthy()):
                return
            if claim_outage_email(data_dir, EMAIL_INTERVAL_S):
                # This limit holds even if the claim could not be stored.
                self._next_decision_at = time.monotonic() + EMAIL_INTERVAL_S
                send(summary)
        except Exception as error:  # Email backends have no common exception class.
            logger.warning("The email to ADMINS about an outage could not be sent: %r", error)
        finally:
            connections.close_all()


_reporter = PerProcess(_Reporter)


def _summarize(record: logging.LogRecord) -> logging.LogRecord:
    """Return a record without the request and the stack frames, which belong to another thread."""
    node = get_settings().node_id
    body = (
        f"\nFor the state of the cluster, {instruction('status', node=node)}. For the next hour, "
        "this machine will log further errors of this kind without emailing them. The first error "
        f"was:\n\n{logging.Formatter().format(record)}"
    )
    subject = f"Requests or tasks on {node} are failing, because the database is unavailable"
    return logging.LogRecord(
        record.name, record.levelno, record.pathname, record.lineno, subject, (), None, sinfo=body
    )


def _is_retired() -> bool:
    release = retirement.current_release()
    return release is not None and retirement.is_retired(release)


def _is_cluster_healthy() -> bool:
    try:
        for alias in replicated_aliases():
            with closing(SocketClient(alias, pooled=True)) as client:
                if client.status(timeout_s=STATUS_TIMEOUT_S)["health"]["state"] != Health.HEALTHY:
                    return False
    except DatabaseError:
        return False
    return True
