"""Runs all replicated databases of a replica in one process: `manage.py raftnode --follow`."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sqlite3
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftdjango.client.local_database import local_state
from raftdjango.client.lost_database import note_database, noted_database
from raftdjango.client.replica_marker import mark_as_replica
from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.files.durable import sync_folder
from raftdjango.node.data_dir import DataDirLock, check_socket_path
from raftdjango.node.database.aside import is_lost
from raftdjango.node.errors import StartRefused
from raftdjango.node.link.http.address import is_loopback
from raftdjango.node.link.http.server import HttpServer
from raftdjango.node.replica.group import ReplicaGroup
from raftdjango.node.startup_checks import check_file, check_rights

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

WILDCARDS = {"0.0.0.0", "::"}  # noqa: S104


class ReplicaNode:
    """A replica: its groups, its HTTP server and the lock on its data directory."""

    def __init__(
        self,
        settings: Settings,
        databases: Mapping[str, Path],
        *,
        follow: Sequence[str],
        url: str = "",
    ) -> None:
        """`url` is where other replicas reach this one. The default is its own IP address."""
        if settings.node_id in settings.nodes:
            raise StartRefused(
                f"A replica needs a name of its own, and {settings.node_id!r} is a member's. Set "
                f"RAFTDJANGO['NODE_ID'] or the environment variable {NODE_ID_VARIABLE} to a name "
                "that is not in NODES, such as this machine's host name. NODES lists the members."
            )
        self._follow, self._members = follow, settings
        own_url = url or _default_url(settings, follow[0])
        self._url = url or (own_url if _may_feed_others(own_url, follow[0]) else "")
        self.settings = replace(
            settings,
            nodes={settings.node_id: own_url},
            cert_file=settings.cert_file if url else "",
        )
        """The settings with this node's own URL, for its HTTP server."""
        self._databases = dict(databases)
        self.process_id = os.urandom(16).hex()
        self.replicas: dict[str, ReplicaGroup] = {}
        self.groups: dict[str, Any] = {}
        self.standbys: dict[str, Any] = {}
        self.failure = ""
        """Why the node had to stop; empty unless it has failed."""
        self._lock = DataDirLock(settings.data_dir, takes_over=False)
        self._http = HttpServer(self)
        self._stop = asyncio.Event()
        self._hurry = asyncio.Event()

    async def start(self, *, on_locked: Callable[[], None] = lambda: None) -> None:
        """Open all groups and begin to serve, or raise `StartRefused` and leave nothing open."""
        settings = self._members
        try:
            _check_files(settings, self._databases)
            self._lock.acquire()
            on_locked()
            await self._http.start()
            _take_folders(settings, self._databases)
            for name, database in self._databases.items():
                self.replicas[name] = ReplicaGroup(
                    settings,
                    name,
                    database,
                    follow=self._follow,
                    url=self._url,
                    fail_node=self._fail,
                )
            for group in self.replicas.values():
                await group.start()
        except BaseException as error:
            await self._close(f"{error}")
            if isinstance(error, OSError | sqlite3.Error):
                raise StartRefused(f"{error}. DATA_DIR is {settings.data_dir}.") from error
            raise
        logger.info(
            "replica %s started: %s, groups %s, data in %s",
            settings.node_id,
            self.settings.url,
            ", ".join(sorted(self._databases)),
            settings.data_dir,
        )

    def why_starting(self) -> str:
        """Return what the node waits for before its groups run, or "" once they do."""
        return "" if self.replicas else "It is starting."

    async def run(self, *, on_ready: Callable[[], None] = lambda: None) -> None:
        """Serve until asked to stop, then stop. Call `on_ready` once every group has been ready."""

        async def announce() -> None:
            await asyncio.wait([group.first_ready for group in self.replicas.values()])
            on_ready()

        async def drain() -> None:
            await self._stop.wait()
            await asyncio.gather(*(group.drain() for group in self.replicas.values()))
            self._hurry.set()

        tasks = [asyncio.create_task(announce()), asyncio.create_task(drain())]
        try:
            await self._hurry.wait()
        finally:
            for task in tasks:
                task.cancel()
            await self._close(self.failure)
        logger.info("replica %s has stopped", self.settings.node_id)

    def request_stop(self) -> None:
        """Ask for a clean stop. A second call makes the node stop at once."""
        if self._stop.is_set():
            self._hurry.set()
        self._stop.set()

    def _fail(self, why: str) -> None:
        if not self.failure:
            self.failure = why
            logger.critical("%s", why)
        self._hurry.set()

    async def _close(self, why: str) -> None:
        await asyncio.gather(*(group.close() for group in self.replicas.values()))
        await self._http.stop()
        self._lock.release(why)


def _default_url(settings: Settings, source_url: str) -> str:
    """Return the address in `LISTEN`, or else the one from which this machine calls its source."""
    host, port = "", 7001
    if settings.listen:
        host, port = settings.listen_address
    if not host or host in WILDCARDS:
        host = socket.gethostname()
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(
                urlsplit(source_url).hostname, port, type=socket.SOCK_DGRAM
            )[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # This only chooses a route, and sends nothing.
                host = probe.getsockname()[0]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def _may_feed_others(default_url: str, source_url: str) -> bool:
    """Return whether other replicas may be sent to an address that no operator has given."""
    own, source = urlsplit(default_url), urlsplit(source_url)
    # Where the members encrypt, a replica without a certificate passes no rows on.
    is_reachable = not is_loopback(own.hostname or "") or is_loopback(source.hostname or "")
    return is_reachable and source.scheme != "https"


def _check_files(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Refuse files that may be a member's, or the only ones with some data. This writes nothing."""
    if any(settings.data_dir.glob("*/identity.json")) or any(settings.data_dir.glob("*/log/*")):
        raise StartRefused(
            f"{settings.data_dir} is the DATA_DIR of a member, and a replica needs its own. If "
            "this machine is a member, start it without --follow. If it was one, remove it from "
            "the cluster, and move that folder and the database files away."
        )
    for name, database in databases.items():
        group_dir = settings.group_dir(name)
        check_socket_path(settings.socket_path(name))
        check_rights(group_dir, database)
        is_own = noted_database(group_dir) == database.resolve()
        check_file(database, has_identity=is_own)
        state = None if is_own or is_lost(database) else local_state(database)
        if state is not None and state.applied_index:
            raise StartRefused(
                f"Database file {database} has a cluster's data, and this replica did not make it: "
                "it may be a member's. Move it away, or correct NAME in DATABASES or "
                "RAFTDJANGO['DATA_DIR']. The replica takes a copy from its source."
            )


def _take_folders(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Mark the data directory and the database files as a replica's."""
    mark_as_replica(settings.data_dir)
    for name, database in databases.items():
        settings.group_dir(name).mkdir(mode=0o700, exist_ok=True)
        # From now on workers get an error that says why, instead of an empty database.
        note_database(settings.group_dir(name), database)
        sync_folder(settings.group_dir(name))
    sync_folder(settings.data_dir)
