"""Tells the visitor and the operator that a request has been rejected because of overload."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import Counter
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from django.db import DatabaseError
from django.http import HttpResponse
from django.utils.log import log_response

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import main_alias, replicated_aliases
from raftdjango.formats.wire.application_pb2 import LockEvent
from raftdjango.utils.advice import instruction
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from django.http import HttpRequest

logger = logging.getLogger("raftdjango.requests")

RETRY_AFTER_S = 15
REPORT_INTERVAL_S = 1.0
WARNING_INTERVAL_S = 60.0
DETAIL = "This site is very busy, and your request was not processed. Please try again in a moment."
PAGE = f"""\
<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>Too many visitors</title>
<body style="font-family: system-ui; max-width: 35em; margin: 4em auto; padding: 1em">
<h1>Too many visitors</h1>
<p>{DETAIL}</p>
</body>
</html>
"""


def rejection(accept: str) -> tuple[dict[str, str], bytes]:
    """Return the headers and body of the 503 response, given the request's `Accept` header.

    No template is rendered, because a rejection must cost far less than the request would.
    """
    if "json" in accept and "text/html" not in accept:
        content_type = "application/json"
        body = json.dumps({"code": "overloaded", "detail": DETAIL}).encode()
    else:
        content_type = "text/html; charset=utf-8"
        body = PAGE.encode()
    headers = {
        "Content-Type": content_type,
        "Content-Length": str(len(body)),
        "Cache-Control": "no-store",
        "Retry-After": str(RETRY_AFTER_S),
    }
    return headers, body


def rejection_response(request: HttpRequest) -> HttpResponse:
    """Return the 503 response as a Django object."""
    headers, body = rejection(request.META.get("HTTP_ACCEPT", ""))
    response = HttpResponse(body, status=503, headers=headers)
    # Django logs a response only once. Otherwise, it would email every rejection to ADMINS.
    log_response(
        "Rejected: %s",
        request.path,
        response=response,
        request=request,
        logger=logger,
        level="debug",
    )
    return response


class _Reporter:
    """Sends the number of rejections to the raftnode, from a thread that exits when idle."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._counts: Counter[str | None] = Counter()
        self._is_running = False
        self._next_warning_at = 0.0

    def add(self, alias: str | None) -> None:
        with self._mutex, suppress(RuntimeError):  # The system may have run out of threads.
            self._counts[alias] += 1
            if not self._is_running:
                threading.Thread(target=self._run, name="raftdjango-overload", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while counts := self._take_counts():
            self._warn()
            for alias, count in counts.items():
                if replicated_aliases():
                    _send(alias or main_alias(), count)
            time.sleep(REPORT_INTERVAL_S)

    def _take_counts(self) -> Counter[str | None]:
        with self._mutex:
            counts = self._counts
            self._counts = Counter()
            self._is_running = bool(counts)
            return counts

    def _warn(self) -> None:
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_S
            logger.warning(
                "This process is overloaded, and is rejecting some requests with status 503. To "
                "see which views hold the write lock, %s.",
                instruction("status"),
            )


def _send(alias: str, count: int) -> None:
    with suppress(DatabaseError), closing(SocketClient(alias, pooled=True)) as client:
        client.report(LockEvent(rejected_requests=count))


_reporter = PerProcess(_Reporter)


def report_rejection(alias: str | None) -> None:
    """Count a rejected request for a database, or for the main database. This never blocks."""
    _reporter.get().add(alias)
