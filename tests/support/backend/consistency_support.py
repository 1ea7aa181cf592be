"""Fixtures for consistency tests: a fake clock, and a node that lags until it is refreshed."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import pytest
from django.db import connection, connections

from raftdjango.backends.node_client import consistency_scopes, outages, work
from raftdjango.backends.sqlite3 import consistent_reads, proposer, read_waits, write_lock
from raftdjango.exceptions import ClusterUnavailable
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

CLOCK_USERS = (consistency_scopes, consistent_reads, outages, proposer, read_waits, work)


class Clock:
    """A fake clock that advances on `sleep()`, and by a microsecond on every reading."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._cpu_s = 0.0

    def monotonic(self) -> float:
        self.now += 0.000_001
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def compute(self, seconds: float) -> None:
        """Advance both the time and the CPU time, which all threads share here."""
        self.now += seconds
        self._cpu_s += seconds

    def thread_time(self) -> float:
        return self._cpu_s


class Node:
    """The local node, which lags until it gets a refresh or write lock request."""

    def __init__(self) -> None:
        self.asked: list[float] = []
        """The timeout of each refresh request."""
        self.meanwhile: list[Callable[[], Any]] = []
        """Changes that other nodes have committed and this node has not applied yet."""
        self.down = False
        self.client = connection.replication.client
        self._refresh = self.client.refresh
        self._lock = self.client.lock

    def refresh(self, *, timeout_s: float, **options: bool) -> int:
        self.asked.append(timeout_s)
        self._catch_up()
        return self._refresh(timeout_s=timeout_s)

    def lock(self, take: Any, *, timeout_s: float) -> Any:
        if not take.rows:
            self._catch_up()
        return self._lock(take, timeout_s=timeout_s)

    def _catch_up(self) -> None:
        if self.down:
            raise ClusterUnavailable("Nothing was written: No raftnode answers.")
        meanwhile, self.meanwhile = self.meanwhile, []
        for change in meanwhile:
            elsewhere(change)

    def behind(self, change: Callable[[], Any]) -> None:
        """Queue a change as if another node had committed it."""
        self.meanwhile.append(change)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    clock = Clock()
    for module in CLOCK_USERS:
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(work, "_blocked_s_max", work.BLOCKED_S_MIN)
    monkeypatch.setattr(work, "_fastest_wait_s", math.inf)
    monkeypatch.setattr(outages, "_failed_at", {})
    monkeypatch.setattr(write_lock, "_was_proof_by_alias", {})
    monkeypatch.setattr(consistent_reads, "_proof_by_path", {})
    monkeypatch.setattr(consistent_reads, "_sync_point_by_path", {})
    _forget_waits()
    yield clock
    _forget_waits()


def _forget_waits() -> None:
    """Discard the moments that were recorded with another clock."""
    for wrapper in connections.all(initialized_only=True):
        if wrapper.connection is not None and hasattr(wrapper, "replication"):
            wrapper.replication.transaction.waiter._settled_moment = -math.inf


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> Node:
    """A lagging node on which the balance of `ada` is 0, although the cluster has set it to 7."""
    connection.ensure_connection()
    node = Node()
    monkeypatch.setitem(vars(node.client), "refresh", node.refresh)
    monkeypatch.setitem(vars(node.client), "lock", node.lock)
    Account.objects.create(name="ada")
    node.behind(lambda: Account.objects.filter(name="ada").update(balance=7))
    return node


@pytest.fixture
def _raftnode(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat the node as the raftnode of a member that has peers."""
    monkeypatch.setattr(read_waits, "starter_for", lambda alias: None)
    monkeypatch.setattr(read_waits, "is_sole_member", lambda *args: False)
    # The test database has no data directory, and its size depends on the preceding tests.
    monkeypatch.setattr(read_waits, "_is_new_machine", lambda path: False)
    monkeypatch.setattr(connection.replication.transaction.waiter, "_has_raftnode", True)


@pytest.fixture
def local_by_default(settings: Any) -> None:
    """Turn off the default wait, so that only the consistency level under test causes waits."""
    settings.RAFTDJANGO = {**getattr(settings, "RAFTDJANGO", {}), "DEFAULT_CONSISTENCY": "local"}


def balance() -> int:
    return Account.objects.get(name="ada").balance
