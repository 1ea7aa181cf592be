"""Run a replica's `SourceSelector` on the event loop, and handle its timers and network I/O."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import DecodeError

from raftdjango.formats.wire.tree_pb2 import ReportResponse
from raftdjango.node.link.timeouts import AdaptiveTimeout
from raftdjango.node.replica.tree.slots import RESPONSE_TIMEOUT_S
from raftdjango.node.replica.tree.source_selector import ReplicaInfo, SourceSelector
from raftdjango.node.tasks import wait_for

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.formats.wire.status import ReplicaStatus
    from raftdjango.node.tasks import Tasks

logger = logging.getLogger("raftdjango.node")

TIMER_MARGIN_S = 0.002
"""Extra delay that is added to timers, because uvloop may fire them up to a millisecond early."""


class SourceClient(Protocol):
    """The interface through which a replica connects to sources."""

    async def send_report(self, url: str, report: bytes) -> bytes:
        """Send a report to the node at `url` and return the response, or raise `OSError`."""

    def set_source(self, url: str | None) -> None:
        """Switch to the source at `url`, or stop following if `url` is None."""


class TreeExchange:
    """Maintains a replica's position in the tree. Must only be used on the event loop."""

    def __init__(
        self,
        name: str,
        url: str,
        follow_urls: Sequence[str],
        get_info: Callable[[], ReplicaInfo],
        client: SourceClient,
    ) -> None:
        rng = random.Random()  # noqa: S311
        self._selector = SourceSelector(name, url, follow_urls, get_info, rng)
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._wakeup = asyncio.Event()
        self._response_timeout = AdaptiveTimeout(RESPONSE_TIMEOUT_S)
        self._last_failure = ""
        self._source: str | None = None

    async def run(self, tasks: Tasks) -> None:
        """Search for a source and report to it until canceled.

        No cleanup is needed, because the source drops a replica whose reports have expired.
        """
        while True:
            self._wakeup.clear()
            for url, report in self._selector.step(self._loop.time()):
                tasks.start(self._send_report(url, report))
            self._update_source()
            delay_s = self._selector.wake_at + TIMER_MARGIN_S - self._loop.time()
            await wait_for(self._wakeup, delay_s)

    def handle_report(self, data: bytes) -> bytes:
        """Respond to another replica's report. Raise `ValueError` if the report is malformed."""
        return self._selector.handle_report(data, self._loop.time())

    def on_source_failed(self, url: str, reason: str) -> None:
        """Abandon a source that has failed to provide entries or a snapshot."""
        self._last_failure = f"{url}: {reason}"
        self._selector.on_failed(url, self._loop.time())
        self._update_source()
        self._wakeup.set()

    def status(self) -> ReplicaStatus:
        """Return the `replica` section of the status."""
        return self._selector.status(self._loop.time(), self._last_failure)

    def _update_source(self) -> None:
        if self._source != self._selector.source:
            self._source = self._selector.source
            self._client.set_source(self._source)

    async def _send_report(self, url: str, report: bytes) -> None:
        try:
            with self._response_timeout.attempt(url) as timeout_s:
                async with asyncio.timeout(timeout_s):
                    data = await self._client.send_report(url, report)
            response = ReportResponse.FromString(data)
        except Exception as error:
            # Every error must be reported to the selector. Otherwise, the selector would keep
            # waiting for the response and never contact this URL again.
            if not isinstance(error, OSError | DecodeError):
                logger.exception("Failed to send a replica report to %s.", url)
            reason = str(error) or "The node did not respond."
            self._last_failure = f"{url}: {reason}"
            self._selector.on_no_response(url, self._loop.time())
        else:
            self._selector.on_response(url, response, self._loop.time())
        self._wakeup.set()
