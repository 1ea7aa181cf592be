"""What the parts of a group plug into, on a member and on a replica.

A part gets the `Context`, and the parts of lower layers that it uses. It reaches higher layers only
through the context: it sets a problem, or asks to have the group reopened.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from typing import TYPE_CHECKING, Any

from raftdjango.node.problems import Kind, Problems
from raftdjango.node.tasks import Tasks
from raftdjango.wire.peer_pb2 import History

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.errors import SnapshotNeeded
    from raftdjango.wire.status import Status

    Handlers = Mapping[type, Callable[..., Any]]

logger = logging.getLogger("raftdjango.node")

OUTAGE_ELECTIONS = 4
"""Writes wait for a leader for at least so many election timeouts."""


class Process:
    """What all groups of a raftnode share."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.id = os.urandom(16).hex()
        """What tells the members whether it is this raftnode that answers at an address."""
        self.failure = ""
        """Why the node had to stop; empty unless it has failed."""
        self.stop = asyncio.Event()
        self.hurry = asyncio.Event()
        """Set when the stop must not wait for pending writes."""
        self.serving: dict[str, Callable[[], set[str] | None]] = {}
        """For each group of a member, what names the other machines that serve it, once formed."""

    def request_stop(self) -> None:
        """Ask for a clean stop. A second call makes the node stop at once."""
        if self.stop.is_set():
            self.hurry.set()
        self.stop.set()

    def fail(self, reason: str) -> None:
        """End the raftnode at once."""
        if not self.failure:
            self.failure = reason
            logger.critical("%s", reason)
        self.stop.set()
        self.hurry.set()


class Context:
    """The state of one group that several of its parts read. Only the event loop changes it."""

    def __init__(self, process: Process, name: str, database: Path) -> None:
        self.process, self.settings = process, process.settings
        self.name = name
        """The name of the group."""
        self.machine = self.settings.node_id
        """This node's name as operators know it."""
        self.database = database
        self.directory = self.settings.group_dir(name)
        self.directories = self.settings.data_dir, database.resolve().parent
        """The folders that the group writes to."""
        self.problems = Problems(self.machine, name)
        self.tasks = Tasks()
        """What runs until the database is closed."""
        self.applied_index = 0
        """The last applied entry that the event loop has heard of."""
        self.format_version = 1
        """The cluster's level as of `applied_index`."""
        self.cluster_id = b""
        """Empty until the cluster has formed."""
        self.history = History()
        """The terms of the committed entries. Only a member that is open knows them."""
        self.leaderless_since: float | None = self.now()
        """The monotonic time since which no leader is known, or None while one is."""
        elections_s = OUTAGE_ELECTIONS * self.settings.election_timeout_ms / 1000
        self.outage_s = max(self.settings.commit_timeout_s / 2, elections_s)
        """How long without a leader counts as an outage, which no election would explain."""
        self.stopping = False
        self.problems.watch(Kind.STOPPING, lambda: "stopping" if self.stopping else "")
        self.damage = ""
        """What is wrong with the database's file, once that is certain. A copy gets a new file."""
        self.stale_indexes: set[str] = set()
        """The indexes that a check has found not to match their tables, until they are rebuilt."""
        self.waits_for = ""
        """Why this node has no copy or no place yet, as the end of a line."""
        self.copied_bytes: tuple[int, int] | None = None
        """How much of a copy is here, and its size, which is 0 while another node makes it."""
        self.must_reopen = asyncio.Event()
        self.need: SnapshotNeeded | None = None
        """Why the database has to be replaced when the group is reopened."""

    def reopen(self, need: SnapshotNeeded | None = None) -> None:
        """Have the group closed and opened again, with a copy of the database if it needs one.

        The first request counts. The opening finds again what a later one would have mended.
        """
        if not self.must_reopen.is_set():
            self.need = need
            self.must_reopen.set()

    async def depend_on(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do work without which the group cannot go on. Its error ends the raftnode."""
        try:
            await work()
        except Exception as error:
            logger.exception("Group %s met an unexpected error.", self.name)
            self.process.fail(f"Group {self.name} cannot go on: {error}")

    @property
    def is_alone(self) -> bool:
        """Whether no other node has the database."""
        return False

    @property
    def another_serves(self) -> bool:
        """Whether another machine is ready in all groups, or lacks only a leader."""
        return True

    def now(self) -> float:
        """Return the monotonic time in seconds, in which all deadlines are given."""
        return time.monotonic()


class Part:
    """One job of a group, which lasts from the opening of its database to the closing."""

    def handlers(self) -> Handlers:
        """Return this part's handler for each type of message or call that it takes.

        That of a message gets the sender's member id and the message. That of a call is a
        coroutine that returns the answer: see `link/calls.py`.
        """
        return {}

    async def run(self) -> None:
        """Do the part's own work. Closing the database cancels it, and its error ends the node."""

    def status(self) -> Status:
        """Return the part's piece of the status."""
        return {}

    async def close(self) -> None:
        """Release what the part holds. Its tasks have ended, and the log is still open."""


class Parts:
    """The parts of an open group. They start in the order given, and are closed in that order."""

    def __init__(self, context: Context, *parts: Part | None) -> None:
        self._context, self._tasks = context, context.tasks
        self._parts = [part for part in parts if part is not None]
        self.handlers = {key: each for part in self._parts for key, each in part.handlers().items()}

    def start(self) -> None:
        """Run each part."""
        for part in self._parts:
            self._tasks.start(self._context.depend_on(part.run))

    def status(self) -> Status:
        """Return the pieces of all parts."""
        status: Status = {}
        for part in self._parts:
            status.update(part.status())
        return status

    async def close(self) -> None:
        """End the parts' tasks, and close each part."""
        await self._tasks.close()
        for part in self._parts:
            await part.close()
