"""Drives a replica's `Choice` on the event loop: it keeps the time, and sends the reports."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import DecodeError

from raftdjango.node.replica.tree.choice import Choice, Facts
from raftdjango.node.replica.tree.slots import ANSWER_S
from raftdjango.node.tasks import wait_for
from raftdjango.wire.tree_pb2 import ReportResponse

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.node.tasks import Tasks
    from raftdjango.wire.status import ReplicaStatus

logger = logging.getLogger("raftdjango.node")


class Follows(Protocol):
    """The part of the replica that takes its entries."""

    async def ask(self, url: str, report: bytes) -> bytes:
        """Return what `answer(report)` returns at that URL, or raise `OSError`."""

    def set_source(self, url: str | None) -> None:
        """Take entries from this URL from now on, or from nowhere."""


class TreeExchange:
    """A replica's part in the tree of one group. Used only on the event loop."""

    def __init__(
        self,
        name: str,
        url: str,
        follow: Sequence[str],
        facts: Callable[[], Facts],
        follower: Follows,
    ) -> None:
        self._choice = Choice(name, url, follow, facts, random.Random())  # noqa: S311
        self._follower = follower
        self._loop = asyncio.get_running_loop()
        self._has_news = asyncio.Event()
        self._last_failure = ""
        self._source: str | None = None

    async def run(self, tasks: Tasks) -> None:
        """Look for a source, and report to it. After the end, it forgets this replica by itself."""
        while True:
            self._has_news.clear()
            for url, report in self._choice.step(self._loop.time()):
                tasks.start(self._exchange(url, report))
            self._tell_source()
            # A timer of uvloop may fire up to a millisecond early.
            await wait_for(self._has_news, self._choice.wake_at + 0.002 - self._loop.time())

    def answer(self, data: bytes) -> bytes:
        """Answer another replica's report. Raise `ValueError` if it is none."""
        return self._choice.answer(data, self._loop.time())

    def on_failed(self, url: str, reason: str) -> None:
        """Leave a source that fails to give entries or a copy."""
        self._last_failure = f"{url}: {reason}"
        self._choice.on_failed(url, self._loop.time())
        self._tell_source()
        self._has_news.set()

    def status(self) -> ReplicaStatus:
        """Return `replica` of the status."""
        return self._choice.status(self._loop.time(), self._last_failure)

    def _tell_source(self) -> None:
        if self._source != self._choice.source:
            self._source = self._choice.source
            self._follower.set_source(self._source)

    async def _exchange(self, url: str, report: bytes) -> None:
        try:
            async with asyncio.timeout(ANSWER_S):
                answer = ReportResponse.FromString(await self._follower.ask(url, report))
        except Exception as error:  # Otherwise this URL would never be asked again.
            if not isinstance(error, OSError | DecodeError):
                logger.exception("A report to %s has failed.", url)
            self._last_failure = f"{url}: {str(error) or 'no answer'}"
            self._choice.on_silence(url, self._loop.time())
        else:
            self._choice.on_answer(url, answer, self._loop.time())
        self._has_news.set()
