"""What tests of consistency share: a clock of their own, and a node that lags until it is asked."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from django.db import connection

from raftdjango.backends.sqlite3 import consistent_reads, proposer
from raftdjango.client import consistency_scopes
from raftdjango.exceptions import ClusterUnavailable
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account

if TYPE_CHECKING:
    from collections.abc import Callable


class Clock:
    """Time that passes when a test says so, and a little with every look."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        self.now += 0.000_001
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class Node:
    """This machine's node, which lags behind the others until it is asked to catch up, or for the write lock."""

    def __init__(self) -> None:
        self.asked: list[float] = []
        """The timeout of each question."""
        self.meanwhile: list[Callable[[], Any]] = []
        """What others did and this machine does not show yet."""
        self.down = False
        self.client = connection.replication.client
        self._refresh, self._lock = self.client.refresh, self.client.lock

    def refresh(self, *, timeout_s: float) -> int:
        self.asked.append(timeout_s)
        self._catch_up()
        return self._refresh(timeout_s=timeout_s)

    def lock(self, take: Any, *, timeout_s: float) -> Any:
        if not take.rows:
            self._catch_up()
        return self._lock(take, timeout_s=timeout_s)

    def _catch_up(self) -> None:
        if self.down:
            raise ClusterUnavailable("Nothing was written: no raftnode answers.")
        meanwhile, self.meanwhile = self.meanwhile, []
        for change in meanwhile:
            elsewhere(change)

    def behind(self, change: Callable[[], Any]) -> None:
        """Another node has committed this."""
        self.meanwhile.append(change)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (consistent_reads, proposer, consistency_scopes):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(consistent_reads, "_sync_points", {})
    return clock


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> Node:
    """With one account, `ada`, that has 0; others have set it to 7, which does not show yet."""
    connection.ensure_connection()
    node = Node()
    monkeypatch.setitem(vars(node.client), "refresh", node.refresh)
    monkeypatch.setitem(vars(node.client), "lock", node.lock)
    Account.objects.create(name="ada")
    node.behind(lambda: Account.objects.filter(name="ada").update(balance=7))
    return node


def balance() -> int:
    return Account.objects.get(name="ada").balance
