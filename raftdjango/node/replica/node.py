"""Runs all replicated databases of a replica in one process: `manage.py raftnode --follow`."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango.client.local_database import local_state
from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.data_dir import layout
from raftdjango.data_dir.database_marker import record_database, recorded_database
from raftdjango.data_dir.replica_marker import mark_as_replica
from raftdjango.fileio.durable import sync_directory
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import StartupError
from raftdjango.node.link.http.address import is_loopback
from raftdjango.node.process import Node
from raftdjango.node.replica.life_cycle import Replica
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.startup_checks import check_file, check_permissions, check_socket_path

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings


WILDCARDS = {"0.0.0.0", "::"}  # noqa: S104


class ReplicaNode(Node[Replica]):
    """The raftnode of a replica."""

    kind = "replica"
    stops_on_demand_node = False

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
            raise StartupError(
                f"A replica needs a name of its own, and {settings.node_id!r} is a member's. Set "
                f"RAFTDJANGO['NODE_ID'] or the environment variable {NODE_ID_VARIABLE} to a name "
                "that is not in NODES, such as this machine's host name. NODES lists the members."
            )
        own_url = url or _default_url(settings, follow[0])
        self._follow = follow
        self._url = url or (own_url if _may_feed_others(own_url, follow[0]) else "")
        cert_file = settings.cert_file if url else ""
        http = replace(settings, nodes={settings.node_id: own_url}, cert_file=cert_file)
        super().__init__(settings, databases, http)

    def _check_files(self) -> None:
        _check_files(self.settings, self.databases)

    def _prepare_data_dir(self) -> None:
        """Mark the data directory and the database files as a replica's."""
        mark_as_replica(self.settings.data_dir)
        for name, database in self.databases.items():
            (directory := self.settings.group_dir(name)).mkdir(mode=0o700, exist_ok=True)
            # From now on workers get an error that says why, instead of an empty database.
            record_database(directory, database)
            sync_directory(directory)
        sync_directory(self.settings.data_dir)

    def _make_group(self, name: str, database: Path) -> Replica:
        return Replica(ReplicaState(self, name, database), self._follow, self._url)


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
    has_identity = any(settings.data_dir.glob(f"*/{layout.IDENTITY}"))
    if has_identity or any(settings.data_dir.glob(f"*/{layout.LOG_DIR}/*")):
        raise StartupError(
            f"{settings.data_dir} is the DATA_DIR of a member, and a replica needs its own. If "
            "this machine is a member, start it without --follow. If it was one, remove it from "
            "the cluster, and move that folder and the database files away."
        )
    for name, database in databases.items():
        group_dir = settings.group_dir(name)
        check_socket_path(settings.socket_path(name))
        check_permissions(group_dir, database)
        is_own = recorded_database(group_dir) == database.resolve()
        check_file(database, has_identity=is_own)
        state = None if is_own or is_lost(database) else local_state(database)
        if state is not None and state.applied_index:
            raise StartupError(
                f"Database file {database} has a cluster's data, and this replica did not make it: "
                "it may be a member's. Move it away, or correct NAME in DATABASES or "
                "RAFTDJANGO['DATA_DIR']. The replica takes a copy from its source."
            )
