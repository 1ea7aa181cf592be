"""Helpers that cause, await and reject a stuck entry."""

from __future__ import annotations

import pytest
from django.db.backends.sqlite3 import _functions

from raftdjango.formats.entries import Pins, Statement, WriteSet
from raftdjango.ops.repair.reject import find_stuck_entry, reject
from tests.support.node.nodes import GROUP, command
from tests.support.simulated_nodes.clockwork import sleep
from tests.support.simulated_nodes.cluster import running_on
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

ENDLESS = (
    'INSERT INTO "note" ("text") WITH RECURSIVE n(x) AS'
    " (SELECT 1 UNION ALL SELECT x + length(REVERSE(CAST(x AS TEXT))) FROM n) SELECT max(x) FROM n"
)


@pytest.fixture
def failing(monkeypatch) -> set[str]:
    """The machines on which SQL's `REVERSE()` fails. Elsewhere it succeeds after a short delay."""
    names: set[str] = set()

    def reverse(text: str) -> str:
        if running_on() in names:
            raise MemoryError
        sleep(0.1)
        return text[::-1]

    monkeypatch.setattr(_functions, "_sqlite_reverse", reverse)
    return names


def begin_statement(cluster, name: str, sql: str):
    """Propose a statement in the background. The call returns the apply result."""
    client = cluster.client(name)
    pins = Pins(bytes(16), "2026-01-01 00:00:00.000")
    body = WriteSet(0, (Statement(sql, (), pins),))
    proposal = command(body, client=client, expires_in_ms=600_000)
    return cluster.begin(lambda: client.propose(*proposal, timeout_s=90).apply_result)


def stuck_entry(cluster, name: str, **members: str) -> dict:
    def found():
        entry = cluster.status(name).get("stuck_entry")
        return entry if entry and members.items() <= entry["members"].items() else None

    return wait_until(found, f"{name} to report {members}")


def raftctl_reject(cluster, name: str, index: int = 0, lost: tuple[str, ...] = ()) -> dict:
    entry = run_command(cluster[name], find_stuck_entry, GROUP, index, lost, timeout_s=10)
    run_command(cluster[name], reject, GROUP, entry, lost, timeout_s=10)
    return entry
