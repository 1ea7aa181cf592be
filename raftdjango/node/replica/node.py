"""The raftnode of a replica, which is started with `manage.py raftnode --follow`."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.backends.node_client.peer_trust import is_loopback
from raftdjango.conf import NODE_ID_VARIABLE, database_arguments
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.database_marker import record_database, recorded_database
from raftdjango.formats.data_dir.replica_marker import mark_as_replica
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import StartupError
from raftdjango.node.process import Node
from raftdjango.node.replica.life_cycle import Replica
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.startup_checks import check_database_file, check_permissions
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings


WILDCARD_ADDRESSES = {"0.0.0.0", "::"}  # noqa: S104
DEFAULT_PORT = 7001


class ReplicaNode(Node[Replica]):
    """Runs all replicated databases of a replica in one process.

    `url` is the address at which other replicas can reach this replica. By default, the URL is
    derived from the machine's IP address.
    """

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
        if settings.node_id in settings.nodes:
            raise StartupError(
                f"A replica cannot use the name {settings.node_id!r} because RAFTDJANGO['NODES'] "
                "lists it as a member. Set RAFTDJANGO['NODE_ID'] or the environment variable "
                f"{NODE_ID_VARIABLE} to a name that is not in NODES, such as this machine's host "
                "name."
            )
        own_url = url or _default_url(settings, follow[0])
        self._follow_urls = follow
        self._advertised_url = own_url if url or _may_advertise(own_url, follow[0]) else ""
        cert_file = settings.cert_file if url else ""
        http_settings = replace(settings, nodes={settings.node_id: own_url}, cert_file=cert_file)
        super().__init__(settings, databases, http_settings)
        self.http.admits_plain_peers = self._has_plain_source

    def _has_plain_source(self) -> bool:
        """Return whether the data arrives unencrypted, in which case it may also leave that way."""
        return any(group.has_plain_source for group in self.groups.values())

    def _check_files(self) -> None:
        """Reject files that may belong to a member or may hold the only copy of some data.

        This check does not change any data.
        """
        _check_data_dir(self.settings.data_dir)
        for name, database in self.databases.items():
            _check_database(self.settings, name, database)

    def _prepare_data_dir(self) -> None:
        """Mark the data directory and the database files as belonging to a replica."""
        mark_as_replica(self.settings.data_dir)
        for name, database in self.databases.items():
            group_dir = self.settings.group_dir(name)
            durable.make_directory(group_dir)
            # Once the path is recorded, application processes receive an explanatory error instead
            # of seeing an empty database.
            record_database(group_dir, database)
            # An earlier run may have been killed before it synced the marker's name.
            durable.sync_directory(group_dir)

    def _make_group(self, name: str, database: Path) -> Replica:
        return Replica(ReplicaState(self, name, database), self._follow_urls, self._advertised_url)


def _default_url(settings: Settings, source_url: str) -> str:
    """Build a URL from `LISTEN`, or from the local IP address that is used to reach the source."""
    host = ""
    port = DEFAULT_PORT
    if settings.listen:
        host, port = settings.listen_address
    if not host or host in WILDCARD_ADDRESSES:
        host = socket.gethostname()
        with suppress(OSError):
            family, socket_type, _, _, address = socket.getaddrinfo(
                urlsplit(source_url).hostname, port, type=socket.SOCK_DGRAM
            )[0]
            with socket.socket(family, socket_type) as probe:
                probe.connect(address)  # Connecting a UDP socket selects a route but sends nothing.
                host = probe.getsockname()[0]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def _may_advertise(default_url: str, source_url: str) -> bool:
    """Return whether an automatically detected URL may be advertised to other replicas."""
    own = urlsplit(default_url)
    source = urlsplit(source_url)
    is_reachable = not is_loopback(own.hostname or "") or is_loopback(source.hostname or "")
    # Replicas of a cluster with `https://` URLs act as sources only if the operator names a URL.
    return is_reachable and source.scheme != "https"


def _check_data_dir(data_dir: Path) -> None:
    """Raise `StartupError` if the data directory contains a member's identity or log."""
    has_identity = any(data_dir.glob(f"*/{layout.IDENTITY}"))
    if has_identity or any(data_dir.glob(f"*/{layout.LOG_DIR}/{layout.LOG_SEGMENTS}")):
        raise StartupError(
            f"{data_dir} is the DATA_DIR of a member and cannot be used by a replica. If this "
            "machine is a member, start the raftnode without --follow. If it should no longer be "
            f"a member, remove it from the cluster, and then {instruction('set-aside', '--all')}."
        )


def _check_database(settings: Settings, name: str, database: Path) -> None:
    """Raise `StartupError` if the replica cannot safely use a group's database file."""
    group_dir = settings.group_dir(name)
    check_permissions(group_dir, database)
    is_own_file = recorded_database(group_dir) == database.resolve()
    check_database_file(database, has_identity=is_own_file)
    if is_own_file or is_lost(database):
        return
    state = local_state(database)
    if state is not None and state.applied_index:
        raise StartupError(
            f"The database file {database} contains a cluster's data but was not created by this "
            "replica, so it may belong to a member. Correct RAFTDJANGO['DATA_DIR'] or the "
            f"database's NAME setting, or {instruction('set-aside', *database_arguments(name))}. "
            "The replica will then download a snapshot from its source."
        )
