"""Asks the other machines' raftnodes whether they pass a health check.

The probes run in parallel in background threads, so that an unreachable machine delays a request by
at most `WAIT_S`, and only once every `SILENT_PEER_S`. They use `http.client`, because apps may
patch `requests` and `urllib3` to block private addresses.
"""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import Future, as_completed
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango.backends.node_client.peer_trust import client_context
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.client")

WAIT_S = 0.5
"""Maximum time that a caller waits for the probes."""
PROBE_TIMEOUT_S = 2.0
"""The socket timeout of a probe, which continues in the background after `WAIT_S`."""
RESULT_LIFETIME_S = 1.0
"""How long the result of a probe is reused."""
SILENT_PEER_S = 5.0
"""How long callers don't wait for a peer after it has failed to respond within `WAIT_S`."""


class _Probe:
    """One request to a health check, which starts immediately in a background thread."""

    def __init__(self, url: str, settings: Settings) -> None:
        self.passed: Future[bool] = Future()
        self._expires_at = 0.0
        self._thread = threading.Thread(
            target=self._run, args=(url, settings), name="raftdjango-probe", daemon=True
        )
        self._thread.start()

    def is_current(self) -> bool:
        """Return whether the probe is still running or has finished recently."""
        return self._thread.is_alive() or time.monotonic() < self._expires_at

    def _run(self, url: str, settings: Settings) -> None:
        try:
            passed = _get_status_code(url, settings) == HTTPStatus.OK
        except (OSError, HTTPException, ValueError) as error:
            logger.debug("The request to %s failed: %s", url, error)
            passed = False
        self._expires_at = time.monotonic() + RESULT_LIFETIME_S
        self.passed.set_result(passed)


class PeerProbes:
    """The latest probe of each peer in this process.

    No lock is needed, because a race between two threads only causes a duplicate probe.
    """

    def __init__(self) -> None:
        self._probes: PerProcess[dict[str, _Probe]] = PerProcess(dict)
        self._silent_until: dict[str, float] = {}

    def any_peer_passes(self, check: str, settings: Settings) -> bool:
        """Return whether another machine in `NODES` is known to pass `health/<check>`."""
        probes = self._probes.get()
        results: dict[Future[bool], str] = {}
        for node_id, address in settings.nodes.items():
            if node_id == settings.node_id:
                continue
            url = f"{address.rstrip('/')}/raft/v1/health/{check}"
            probe = probes.get(url)
            if probe is None or not probe.is_current():
                probe = _Probe(url, settings)
                probes[url] = probe
            if probe.passed.done() or time.monotonic() >= self._silent_until.get(url, 0.0):
                results[probe.passed] = url

        with suppress(TimeoutError):
            return any(result.result() for result in as_completed(results, timeout=WAIT_S))
        for result, url in results.items():
            if not result.done():
                self._silent_until[url] = time.monotonic() + SILENT_PEER_S
        return False


def _get_status_code(url: str, settings: Settings) -> int:
    parts = urlsplit(url)
    connection: HTTPConnection
    if parts.scheme == "https":
        context = client_context(settings)
        connection = HTTPSConnection(parts.netloc, timeout=PROBE_TIMEOUT_S, context=context)
    else:
        connection = HTTPConnection(parts.netloc, timeout=PROBE_TIMEOUT_S)
    with closing(connection):
        connection.request("GET", parts.path, headers={"Connection": "close"})
        with connection.getresponse() as response:
            response.read()
            return response.status
