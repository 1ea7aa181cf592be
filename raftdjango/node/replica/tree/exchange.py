"""Drives a replica's `Choice` on the event loop: it keeps the time, and sends the reports."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from raftdjango.node.replica.tree.choice import Choice, Facts
from raftdjango.node.replica.tree.places import ANSWER_S
from raftdjango.wire.tree_pb2 import Answer

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

__all__ = ["Facts", "TreeExchange"]

logger = logging.getLogger("raftdjango.node")


class TreeExchange:
    """A replica's part in the tree of one group. Used only on the event loop."""

    def __init__(
        self,
        name: str,
        url: str,
        *,
        follow: Sequence[str],
        facts: Callable[[], Facts],
        ask: Callable[[str, bytes], Awaitable[bytes]],
        on_source: Callable[[str | None], None],
    ) -> None:
        """`ask(url, data)` returns what `answer(data)` returns at that URL, or raises `OSError`.

        `on_source(url)` says from where to take entries now, or None for nowhere.
        """
        self._choice = Choice(name, url, follow, facts, random.Random())  # noqa: S311
        self._ask = ask
        self._on_source = on_source
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._asking: set[asyncio.Task[None]] = set()
        self._is_running = False
        self._last_failure = ""
        self.source: str | None = None
        """The URL of the node that this replica follows."""

    def start(self) -> None:
        """Begin to look for a source."""
        self._is_running = True
        self._step()

    def stop(self) -> None:
        """Send nothing more. The source forgets this replica by itself."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()
        for task in self._asking:
            task.cancel()

    def answer(self, data: bytes) -> bytes:
        """Answer another replica's report. Raise `ValueError` if it is none."""
        return self._choice.answer(data, self._loop.time())

    def on_failed(self, url: str, why: str) -> None:
        """Leave a source that fails to give entries or a copy."""
        self._last_failure = f"{url}: {why}"
        self._choice.on_failed(url, self._loop.time())
        self._step()

    def status(self) -> dict[str, Any]:
        """Return `replica` of the status."""
        status = self._choice.status(self._loop.time())
        return status | {"last_failure": "" if status["source"] else self._last_failure}

    def _step(self) -> None:
        if not self._is_running:
            return
        for url, report in self._choice.step(self._loop.time()):
            task = self._loop.create_task(self._exchange(url, report))
            self._asking.add(task)
            task.add_done_callback(self._asking.discard)
        if self._timer is not None:
            self._timer.cancel()
        # A timer of uvloop may fire up to a millisecond early.
        self._timer = self._loop.call_at(self._choice.wake_at + 0.002, self._step)
        if self.source != self._choice.source:
            self.source = self._choice.source
            self._on_source(self.source)

    async def _exchange(self, url: str, report: bytes) -> None:
        try:
            async with asyncio.timeout(ANSWER_S):
                answer = Answer.FromString(await self._ask(url, report))
        except Exception as error:  # Otherwise this URL would never be asked again.
            if not isinstance(error, OSError | DecodeError):
                logger.exception("A report to %s has failed.", url)
            self._last_failure = f"{url}: {str(error) or 'no answer'}"
            self._choice.on_silence(url, self._loop.time())
        else:
            self._choice.on_answer(url, answer, self._loop.time())
        self._step()
