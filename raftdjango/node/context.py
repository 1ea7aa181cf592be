"""The shared state of a group, and the base class for its components, on members and replicas.

Each component receives the `Context` and the lower-layer components that it uses. A component
communicates with higher layers only through the context, by setting a problem or by requesting
that the group be reopened.

All operator-facing text in the context must consist of complete sentences.
This applies to the details of problems, to `corruption`, to `wait_reason` and to the reason in
`snapshot_needed`. The docstring of `problems/__init__.py` explains how to combine such texts.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.wire.peer_pb2 import History
from raftdjango.node.problems import ProblemKind, Problems
from raftdjango.node.removals import Removals
from raftdjango.node.tasks import Tasks
from raftdjango.node.wakeups import Wakeups
from raftdjango.node.write_lock.drain import Drain

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.applier.database_files import DatabaseFiles
    from raftdjango.node.errors import SnapshotNeeded

    Handlers = Mapping[type, Callable[..., Any]]

logger = logging.getLogger("raftdjango.node")

OUTAGE_ELECTION_TIMEOUTS = 4
"""Minimum time that a write waits for a leader, as a multiple of the election timeout."""


class SpaceRetry(NamedTuple):
    """The state in which a group was reopened after a full disk."""

    applied_index: int
    free_bytes: int


class Process:
    """The state that all groups of a raftnode share."""

    is_on_demand = False
    """Whether an application process has started this raftnode because none was running."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.id = os.urandom(16).hex()
        """A random id that lets members check which raftnode is listening at an address."""
        self.failure = ""
        """The reason why the node had to stop, or "" if it has not failed."""
        self.stop = asyncio.Event()
        self.stop_now = asyncio.Event()
        """Set when the node must stop without waiting for pending writes."""
        self.drain = Drain()
        self.removals = Removals(exit_with=self.fail)
        self.database_files: dict[str, DatabaseFiles] = {}
        """The files of each group that has been opened, by group name."""
        self.space_retries: dict[str, SpaceRetry] = {}
        """The latest attempt of each group to resume after a full disk, by group name."""
        self.serving_machines: dict[str, Callable[[], set[str] | None]] = {}
        """Maps each group name to a callback, on members only. The callback returns the other
        machines that are serving the group, or None if the cluster has not formed yet."""

    def request_stop(self) -> None:
        """Request a clean stop. A second call makes the node stop immediately."""
        if self.stop.is_set():
            self.stop_now.set()
        self.stop.set()

    def fail(self, reason: str) -> None:
        """Stop the raftnode immediately. Only the first reason is recorded and logged."""
        if not self.failure:
            self.failure = reason
            logger.critical("%s", reason)
        self.stop.set()
        self.stop_now.set()


class Context:
    """The state shared by the components of one group. Modify it only on the event loop."""

    def __init__(self, process: Process, name: str, database: Path) -> None:
        self.process = process
        self.settings = process.settings
        self.name = name
        """The name of the group."""
        self.machine = self.settings.node_id
        """The name of this node, as shown to operators."""
        self.database = database
        self.directory = self.settings.group_dir(name)
        self.directories = self.settings.data_dir, database.resolve().parent
        """The directories that the group writes to."""
        self.database_bytes = 0
        """The size of the database file after a complete checkpoint, as the applier last saw it."""
        self.problems = Problems(self.machine, name)
        self.tasks = Tasks()
        """The tasks that run until the database is closed."""
        self.wakeups = Wakeups()
        self.applied_index = 0
        """The index of the last entry that was reported to the event loop as applied."""
        self.format_version = 1
        """The cluster's format version as of `applied_index`."""
        self.cluster_id = b""
        """The id of the cluster, which is empty until the cluster has formed."""
        self.history = History()
        """The terms of the committed entries. Only set on a member whose database is open."""
        self.leaderless_since: float | None = self.now()
        """The monotonic time at which the node became leaderless, or None if it has a leader."""
        election_wait_s = OUTAGE_ELECTION_TIMEOUTS * self.settings.election_timeout_ms / 1000
        self.outage_threshold_s = max(self.settings.commit_timeout_s / 2, election_wait_s)
        """Time after which a missing leader counts as an outage rather than a normal election."""
        self.stopping = False
        self.problems.watch(ProblemKind.STOPPING, self._describe_stopping)
        self.is_checking_integrity = False
        self.corruption = ""
        """A description of confirmed corruption in the database file, or "". While this is set,
        a snapshot is installed as a new file and the corrupt file is quarantined."""
        self.stale_indexes: set[str] = set()
        """The indexes that do not match their tables and have not been rebuilt yet."""
        self.wait_reason = ""
        """The reason why the node is still waiting to join or to receive a snapshot, or ""."""
        self.download_progress: tuple[int, int] | None = None
        """The received and total bytes of the snapshot being downloaded. The total is 0 while the
        other node is still creating the snapshot."""
        self.must_reopen = asyncio.Event()
        self.snapshot_needed: SnapshotNeeded | None = None
        """Set if the database must be replaced with a snapshot when the group is reopened."""

    def reopen(self, snapshot_needed: SnapshotNeeded | None = None) -> None:
        """Request that the group be closed and reopened, optionally from a snapshot.

        Only the first request takes effect. Later requests can be ignored because opening the
        database detects any problem that remains.
        """
        if not self.must_reopen.is_set():
            self.snapshot_needed = snapshot_needed
            self.must_reopen.set()

    def leave(self, exit_reason: str, *, warning: str | None = None) -> None:
        """Close the group permanently, because it has removed this node."""
        self.process.removals.record(self.name, exit_reason, warning)
        if not self.process.stop.is_set():
            self.reopen()

    async def run_essential(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run work that the group depends on, and stop the raftnode if the work raises an error."""
        try:
            await work()
        except Exception as error:
            logger.exception("Group %s encountered an unexpected error.", self.name)
            self.process.fail(f"Group {self.name} cannot continue: {error}")

    @property
    def is_alone(self) -> bool:
        """Whether this is the only node that has the database."""
        return False

    @property
    def another_machine_serves(self) -> bool:
        """Whether another machine is ready in all groups, or would be if it had a leader."""
        return True

    def now(self) -> float:
        """Return the monotonic time in seconds. All deadlines use this clock."""
        return time.monotonic()

    def _describe_stopping(self) -> str:
        return "The raftnode is stopping." if self.stopping else ""


class Component:
    """Base class for a group's components, which exist for as long as the database is open."""

    def handlers(self) -> Handlers:
        """Return this component's handler for each type of message or call that it accepts.

        A message handler receives the sender's member id and the message. A call handler is a
        coroutine function that returns the response (see `link/calls.py`).
        """
        return {}

    async def run(self) -> None:
        """Run the component's background work until the database is closed.

        An exception from this method stops the raftnode.
        """

    def has_work(self) -> bool:
        """Return whether a member's ticker must keep running (see `raft/ticker.py`)."""
        return False

    def status(self) -> Status:
        """Return the component's section of the status."""
        return {}

    async def close(self) -> None:
        """Release resources. This runs after all tasks finish and before the log is closed."""


class Components:
    """The components of an open group. They are started and closed in the order given."""

    def __init__(self, context: Context, *components: Component | None) -> None:
        self._context = context
        self._tasks = context.tasks
        self._components = [component for component in components if component is not None]
        self.handlers = {
            message_type: handler
            for component in self._components
            for message_type, handler in component.handlers().items()
        }

    def start(self) -> None:
        """Start the background work of each component."""
        for component in self._components:
            self._tasks.start(self._context.run_essential(component.run))

    def has_work(self) -> bool:
        """Return whether any component needs the ticker."""
        return any(component.has_work() for component in self._components)

    def status(self) -> Status:
        """Return the combined status sections of all components."""
        status: Status = {}
        for component in self._components:
            status.update(component.status())
        return status

    async def close(self) -> None:
        """Cancel the group's tasks, and then close each component."""
        await self._tasks.close()
        for component in self._components:
            await component.close()
