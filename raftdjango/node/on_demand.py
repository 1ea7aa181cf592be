"""The raftnode that a worker starts for a project without `NODES`: see `client/starter.py`.

Its users are the connections to its worker sockets. A process that has written keeps one open, in
use or in its pool, and the system closes it however that process ends. The node ends when it has
had no user for `LINGER_S`, or when another process claims `DATA_DIR`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import secrets
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import django
from django.conf import settings as django_settings

from raftdjango.client.starter import ORDER_VARIABLE
from raftdjango.conf import Settings
from raftdjango.data_dir import layout
from raftdjango.data_dir.lock import DataDirInUse
from raftdjango.data_dir.on_demand_files import FileLock, Report, is_locked, write_report
from raftdjango.entries import FORMAT_VERSION
from raftdjango.node.errors import StartupError
from raftdjango.node.interpreter import log_to, run_node
from raftdjango.node.member import RaftNode
from raftdjango.node.sole_member import check_databases, check_logs
from raftdjango.node.tasks import until

if TYPE_CHECKING:
    from collections.abc import Mapping

LINGER_S = 3.0
"""This bridges the pause between two commands of a script, and a reload of `runserver`."""
READY_S = 5.0
"""After this long, workers stop waiting for a node that is not ready, and it tells them why."""
WATCH_S = 0.1
LISTEN = "127.0.0.1:0"
"""Any free port will do, since there are no peers. So the node is in no other project's way."""

logger = logging.getLogger("raftdjango.node")


class OnDemandNode(RaftNode):
    """The only member of a cluster, which runs for as long as it is used."""

    takes_over = False

    def __init__(
        self, settings: Settings, databases: Mapping[str, Path], running: FileLock
    ) -> None:
        # Without a secret, any user of this machine could ask for a copy of the database.
        secret = secrets.token_urlsafe(32)
        super().__init__(replace(settings, listen=LISTEN, secret=secret), databases)
        self._running = running
        self._phase = "starting"

    async def run(self) -> None:
        """Serve until the node is no longer needed."""
        logger.info("It was started on demand, and listens on port %d.", self.http.address[1])
        self._report("starting")
        self.tasks.start(self._announce())
        watching = asyncio.ensure_future(self._watch())
        await self.stop.wait()
        self._report("stopping")  # Workers that come now wait for the end, and start the next node.
        await super().run()
        watching.cancel()

    def _check_files(self) -> None:
        check_databases(self.settings, self.databases)
        super()._check_files()

    async def _check_identity(self) -> None:
        """It has no address and no peers, so each copy of a project is a site of its own."""

    def _take_files(self) -> None:
        check_logs(self.settings, self.databases)

    def _report(self, phase: str) -> None:
        self._phase = phase
        port, groups = self.http.address[1], list(self.databases)
        write_report(self._running, Report(phase, port, groups, secret=self.settings.secret))

    async def _announce(self) -> None:
        """Let the waiting workers go on once the node has caught up and reached its level."""
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_S):
                await self.ready()
                await until(
                    lambda: all(
                        g.context.format_version >= FORMAT_VERSION for g in self.groups.values()
                    )
                )
        if self._phase == "starting":
            self._report("serving")

    async def _watch(self) -> None:
        loop, directory = asyncio.get_running_loop(), self.settings.data_dir
        files = {path: _inode(path) for path in (directory / layout.LOCK, *self.databases.values())}
        used_at = loop.time()
        while True:
            await asyncio.sleep(WATCH_S)
            if gone := [path for path, inode in files.items() if _inode(path) != inode]:
                # A clean stop would write to the files of the next node, which have the same names.
                logger.warning("The raftnode ends, since %s was moved or deleted.", gone[0])
                os._exit(1)
            is_used = any(len(group.worker_socket) for group in self.groups.values())
            if is_used or self._phase == "starting":
                used_at = loop.time()
            is_due = loop.time() - used_at > LINGER_S or is_locked(directory / layout.CLAIM)
            if is_due and not self.stop.is_set():
                self.request_stop()


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def main() -> None:
    """Run the node that the environment describes, and leave in its report how it has ended."""
    order = json.loads(os.environ.pop(ORDER_VARIABLE))
    running = FileLock(order["descriptor"])
    settings = Settings(**{**order["settings"], "data_dir": Path(order["settings"]["data_dir"])})
    databases = {group: Path(path) for group, path in order["databases"].items()}
    # The HTTP server needs Django's settings. Nobody can log in there without the project's users.
    django_settings.configure(
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        AUTHENTICATION_BACKENDS=["django.contrib.auth.backends.BaseBackend"],
        USE_I18N=False,
    )
    django.setup()
    log_to(sys.stderr, logging.INFO)
    failure = ""
    try:
        if not is_locked(settings.data_dir / layout.CLAIM):
            failure = run_node(lambda: OnDemandNode(settings, databases, running))
    except DataDirInUse as refusal:
        logger.info("%s", refusal)  # Another raftnode has come first.
    except StartupError as refusal:
        logger.error("%s", failure := str(refusal))
    write_report(running, Report("failed", failure=failure) if failure else Report())
    running.release()
