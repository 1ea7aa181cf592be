"""Access to this machine's raftnode through the client of a database connection."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.apply_errors import raise_apply_error
from raftdjango.backends.sqlite3.replication import replication_of

if TYPE_CHECKING:
    from raftdjango.backends.node_client import NodeClient
    from raftdjango.formats.entries import Body


def node_client(alias: str) -> NodeClient:
    """Return the raftnode client that belongs to this thread's connection to the database."""
    return replication_of(connections[alias]).client


def propose(alias: str, body: Body) -> int:
    """Commit an entry and return its log index. Raise an exception if applying the entry fails."""
    outcome = replication_of(connections[alias]).proposer.propose(body)
    raise_apply_error(outcome)
    return int(outcome.log_index)
