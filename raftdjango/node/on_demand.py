"""The raftnode that an application process starts for a project without `NODES`.

See `backends/node_client/starter.py` for the application's side. The node exits in any of these
cases:

* All processes that have used it have exited. See `formats/data_dir/on_demand_users.py`.
* Its application sockets have had no connection for `LINGER_S`, apart from connections that only
  wait for changes. A process that has written keeps a connection open, either active or pooled.
* Another process claims `DATA_DIR`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import secrets
import sqlite3
import sys
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import django
from django.conf import settings as django_settings

from raftdjango.backends.node_client.starter import CONFIG_VARIABLE
from raftdjango.conf import Settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import RESET_ADVICE
from raftdjango.formats.data_dir.lock import DataDirInUse
from raftdjango.formats.data_dir.on_demand_files import (
    FileLock,
    OnDemandReport,
    is_locked,
    write_report,
)
from raftdjango.formats.data_dir.on_demand_users import has_users
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.node.applier.checkpoints import empty_wal
from raftdjango.node.errors import StartupError
from raftdjango.node.interpreter import configure_logging, run_node
from raftdjango.node.member import RaftNode
from raftdjango.node.sole_member import check_databases, check_logs, check_not_deleted
from raftdjango.node.tasks import wait_until

if TYPE_CHECKING:
    from collections.abc import Mapping

LINGER_S = 3.0
"""How long the node keeps running for processes that are alive but no longer connected."""
READY_TIMEOUT_S = 5.0
"""Timeout for the node to become ready. After that, the waiting application processes connect
anyway and receive the reason why the node is not ready.
"""
WATCH_INTERVAL_S = 0.1
"""Interval between checks of whether the node should stop."""
CHECKPOINT_TIMEOUT_S = 0.5
"""How long the final checkpoint waits for the transactions of other processes."""
LISTEN_ADDRESS = "127.0.0.1:0"
"""The node has no peers, so it listens on any free port to avoid conflicts with other projects."""

logger = logging.getLogger("raftdjango.node")


class OnDemandNode(RaftNode):
    """The raftnode of a single-member cluster, which runs only while it is in use."""

    is_on_demand = True
    stops_on_demand_node = False

    def __init__(
        self, settings: Settings, databases: Mapping[str, Path], running_lock: FileLock
    ) -> None:
        # Without a secret, any user of this machine could download a snapshot of the database.
        secret = secrets.token_urlsafe(32)
        super().__init__(replace(settings, listen=LISTEN_ADDRESS, secret=secret), databases)
        self._running_lock = running_lock
        self._phase = "starting"

    async def run(self) -> None:
        """Serve until the node is no longer needed."""
        logger.info(
            "The raftnode was started on demand and is listening on port %d.", self.http.address[1]
        )
        self._report_phase("starting")
        self.tasks.start(self._report_when_ready())
        watcher = asyncio.ensure_future(self._stop_when_unneeded())
        await self.stop.wait()
        # From now on, application processes wait for this node to exit and then start a new node.
        self._report_phase("stopping")
        await super().run()
        watcher.cancel()
        if not self.failure:
            for database in self.databases.values():
                _empty_wal(database)

    def _check_files(self) -> None:
        check_databases(self.settings, self.databases)
        super()._check_files()

    async def _check_identity(self) -> None:
        """Skip the check. Without an address or peers, each copy of a project is its own site."""

    def _prepare_data_dir(self) -> None:
        check_logs(self.settings, self.databases)
        check_not_deleted(self.settings, self.databases)

    def _report_phase(self, phase: str) -> None:
        self._phase = phase
        port = self.http.address[1]
        groups = list(self.databases)
        write_report(
            self._running_lock, OnDemandReport(phase, port, groups, secret=self.settings.secret)
        )

    async def _report_when_ready(self) -> None:
        """Unblock waiting processes once the node is ready and uses the latest format version."""
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_TIMEOUT_S):
                await self.ready()
                await wait_until(self._has_latest_format)
        if self._phase == "starting":
            self._report_phase("serving")

    def _has_latest_format(self) -> bool:
        return all(group.context.format_version >= FORMAT_VERSION for group in self.groups.values())

    async def _stop_when_unneeded(self) -> None:
        """Stop the node if it is idle, `DATA_DIR` is claimed, or a file is moved or deleted."""
        loop = asyncio.get_running_loop()
        directory = self.settings.data_dir
        paths = (directory / layout.LOCK, *self.databases.values())
        inodes = {path: _inode(path) for path in paths}
        started_at = loop.time()
        last_used_at = started_at
        while True:
            await asyncio.sleep(WATCH_INTERVAL_S)
            _exit_if_replaced(inodes)
            is_used = any(
                len(group.app_socket) > len(group.context.wakeups) for group in self.groups.values()
            )
            if is_used or self._phase == "starting":
                last_used_at = loop.time()
            is_idle = loop.time() - last_used_at > LINGER_S
            is_abandoned = self._is_abandoned(uptime_s=loop.time() - started_at)
            if is_abandoned:
                # Don't wait for the transactions that an exiting process has left open.
                self.drain.holder_checks.clear()
            should_stop = any((is_idle, is_abandoned, is_locked(directory / layout.CLAIM)))
            if should_stop and not self.stop.is_set():
                self.request_stop()

    def _is_abandoned(self, uptime_s: float) -> bool:
        if has_users(self.settings.data_dir):
            return False
        # Otherwise, a project that runs only short commands might never finish a base backup.
        return not self.settings.archive or uptime_s >= LINGER_S


def _empty_wal(database: Path) -> None:
    """Move all commits into the database file, so that a copy of that file alone is complete.

    SQLite does this when the last connection closes, but a reader may exit without closing.
    """
    uri = f"{database.absolute().as_uri()}?mode=rw"
    try:
        with closing(sqlite3.connect(uri, uri=True, timeout=CHECKPOINT_TIMEOUT_S)) as connection:
            empty_wal(connection)
    except sqlite3.Error as error:
        logger.warning("Could not checkpoint %s: %s", database, error)


def _exit_if_replaced(inodes: Mapping[Path, int | None]) -> None:
    """Exit immediately if any of the paths no longer refers to its original inode."""
    replaced_paths = [path for path, inode in inodes.items() if _inode(path) != inode]
    if replaced_paths:
        # A clean shutdown could overwrite files that a new raftnode has created at the same paths.
        logger.warning(
            "The raftnode is exiting because %s was moved or deleted.", replaced_paths[0]
        )
        os._exit(1)


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def _explain(error: StartupError, data_dir: Path) -> str:
    """Return the message for a developer, who has no use for log indexes and cluster ids."""
    if error.replaced_database is None:
        return str(error)
    return (
        f"Database file {error.replaced_database} does not match the Raft log in {data_dir}, "
        f"because the file or the log was deleted or replaced. {RESET_ADVICE} If the change was an "
        f"accident, see {data_dir / layout.ON_DEMAND_LOG} for other remedies."
    )


def main() -> None:
    """Run the node that the environment describes, and record the outcome in its report file."""
    config = json.loads(os.environ.pop(CONFIG_VARIABLE))
    running_lock = FileLock(config["descriptor"])
    settings = Settings(**{**config["settings"], "data_dir": Path(config["settings"]["data_dir"])})
    databases = {group: Path(path) for group, path in config["databases"].items()}
    django_settings.configure(USE_I18N=False)  # The HTTP server needs Django's settings.
    django.setup()
    configure_logging(sys.stderr, logging.INFO)
    failure = ""
    try:
        if not is_locked(settings.data_dir / layout.CLAIM):
            failure = run_node(lambda: OnDemandNode(settings, databases, running_lock))
    except DataDirInUse as error:
        logger.info("%s", error)  # Another raftnode acquired the lock first.
    except StartupError as error:
        logger.error("%s", error)
        failure = _explain(error, settings.data_dir)
    write_report(
        running_lock, OnDemandReport("failed", failure=failure) if failure else OnDemandReport()
    )
    running_lock.release()
