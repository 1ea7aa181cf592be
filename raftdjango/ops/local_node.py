"""Reaches this machine's raftnode through the client of a database connection."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.commit import propose_body, raise_verdict

if TYPE_CHECKING:
    from raftdjango.client import NodeClient
    from raftdjango.entries import Body


def node_client(alias: str) -> NodeClient:
    """Return the client through which this thread's connection commits."""
    client: NodeClient = connections[alias].replication.client  # type: ignore[attr-defined]
    return client


def propose(alias: str, body: Body) -> int:
    """Commit one entry and return its log index, or raise the error of its verdict."""
    outcome = propose_body(connections[alias].replication, body)  # type: ignore[attr-defined]
    raise_verdict(outcome)
    return int(outcome.log_index)
