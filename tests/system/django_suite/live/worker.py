"""Turns the test process into one of a node's application processes.

The process also counts its writes, and compares the nodes' databases.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from django.core.management import call_command
from django.db import IntegrityError, connections, transaction
from django.test import TestCase, TransactionTestCase
from django.test.testcases import _AssertNumQueriesContext

from raftdjango.backends.node_client import Outcome
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.replication import ConnectionComponents, component_overrides
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    WriteSet,
    decode_command,
)
from tests.support.harness import Replicas
from tests.system.django_suite.live.creation import LiveCreation
from tests.system.django_suite.live.outcomes import Outcomes
from tests.system.django_suite.live.settings import NODE
from tests.system.django_suite.skips import leave_out


def commit_in_test_cases() -> None:
    """Make every `TestCase` commit and flush, as it does on a database without transactions."""
    TestCase._databases_support_transactions = classmethod(lambda cls: False)  # type: ignore[attr-defined]
    TestCase._fixture_setup = classmethod(_set_up)  # type: ignore[assignment,method-assign]
    _AssertNumQueriesContext.__len__ = _queries  # type: ignore[method-assign]


def _set_up(case: type[TestCase]) -> None:
    """Set up test data as Django does on a database without transactions.

    Retry in a transaction if the rows satisfy their constraints only once they all exist. Flush
    after a failure, so that no rows leak into the next test.
    """
    aliases: list[str] = case._databases_names(include_mirrors=False)  # type: ignore[attr-defined]
    try:
        try:
            case.setUpTestData()
        except IntegrityError:
            # Django has created content types by now, even for a case with `available_apps`.
            _flush_all(case, aliases, restores=True)
            with ExitStack() as blocks:
                for alias in aliases:
                    blocks.enter_context(transaction.atomic(using=alias))
                case.setUpTestData()
    except BaseException:
        _flush_all(case, aliases, restores=_restores(case))
        raise
    super(TestCase, case)._fixture_setup()  # type: ignore[misc]


def _flush_all(case: type[TestCase], aliases: list[str], *, restores: bool) -> None:
    for alias in aliases:
        _flush_at_once(case, alias, restores=restores)


def _queries(context: _AssertNumQueriesContext) -> int:
    """Count the queries, ignoring BEGIN and COMMIT unless the test expects them.

    An ordinary `TestCase` never commits, so its expected count does not include those statements.
    """
    executed = [query["sql"] for query in context.captured_queries]
    if len(executed) == context.num:
        return len(executed)
    return sum(not sql.startswith(("BEGIN", "COMMIT")) for sql in executed)


def become_worker() -> None:
    """Become a node's application process, and compare all nodes' databases after each test."""
    leave_out()
    for alias in connections:
        component_overrides[alias] = ConnectionComponents(
            client=lambda django: CountingClient(django.alias)
        )
        connections[alias].creation = LiveCreation(connections[alias])
        _replicas[alias] = Replicas(NODE["replicas"][alias])
    TransactionTestCase._fixture_teardown = _compare_and_flush  # type: ignore[method-assign]


def tell(outcomes: Outcomes) -> None:
    """Add the entry counts, the timings and the backend's skip reasons to the outcomes."""
    counted = CountingClient.counted
    outcomes.entries = {**counted, "comparisons": _compared[0], "rows": _compared[1]}
    comparing_s, flushing_s = _spent
    outcomes.seconds = {"comparing": comparing_s, "flushing": flushing_s}
    outcomes.declared = [
        reason
        for connection in connections.all()
        for reason in connection.features.django_test_skips
    ]


class CountingClient(SocketClient):
    """A client that counts the entries that it sends to the log."""

    counted: Counter[str] = Counter()
    kind = "setup"
    _lock_of_all = threading.Lock()

    def propose(self, proposal_id: bytes, command: bytes, **how: Any) -> Outcome:
        outcome = super().propose(proposal_id, command, **how)
        result = outcome.apply_result
        applied = result.kind is ApplyResultKind.APPLIED
        with self._lock_of_all:
            self.counted[self.kind if applied else "rejected"] += 1
            if not applied:
                self.counted[f"{result.kind.name} {result.table} {result.message}"] += 1
            self.counted["blind"] += applied and self.kind == "tests" and _is_blind(command)
        return outcome


def _is_blind(command: bytes) -> bool:
    """Return whether the command was proposed without being executed locally."""
    body = decode_command(command).body
    return isinstance(body, WriteSet) and any(
        isinstance(operation, BlindInsert | BlindUpdate | BlindDelete)
        for operation in body.operations
    )


@dataclass(frozen=True)
class Flush:
    """A completed flush. Another flush of the same kind is redundant until there is a write."""

    index: int
    """The log index after the flush."""
    restores: bool
    """Whether content types and permissions were recreated rather than omitted."""


_replicas: dict[str, Replicas] = {}
_flushed: dict[str, Flush] = {}
"""The most recent flush of each alias."""
_compared = [0, 0]
_spent = [0.0, 0.0]
"""The seconds spent waiting for and comparing the nodes, and the seconds spent flushing."""
_flush = TransactionTestCase._fixture_teardown


def _compare_and_flush(case: TransactionTestCase) -> None:
    """After a test that wrote, assert that the nodes are equal, then flush through the log.

    The flush is skipped if the test wrote nothing and the previous flush was of the same kind.
    """
    names: list[str] = case._databases_names(include_mirrors=False)  # type: ignore[attr-defined]
    restores = _restores(case)
    before = {alias: _flushed.get(alias) for alias in names}
    indexes = {alias: _replicas[alias].index() for alias in names}
    touched = [name for name, flush in before.items() if not flush or flush.index != indexes[name]]
    began = time.monotonic()
    for alias in touched:
        _compared[0] += 1
        _compared[1] += _replicas[alias].compare()
    CountingClient.kind = "flushes"
    compared = time.monotonic()
    _spent[0] += compared - began
    try:
        if not isinstance(case, TestCase):
            _flush(case)
            return
        for alias in names:
            if before[alias] != Flush(indexes[alias], restores):
                _flush_at_once(case, alias, restores=restores)
                _flushed[alias] = Flush(_replicas[alias].index(), restores)
    finally:
        CountingClient.kind = "tests"
        _spent[1] += time.monotonic() - compared


def _restores(case: TransactionTestCase | type[TestCase]) -> bool:
    """Return whether Django's flush after this test recreates the content types.

    With `available_apps` or `serialized_rollback`, they are instead created before the next test.
    """
    return case.available_apps is None and not case.serialized_rollback


def _flush_at_once(case: TestCase | type[TestCase], alias: str, *, restores: bool) -> None:
    """Flush as Django does, but in a single log entry.

    Content types and permissions would otherwise take about fifteen entries.
    """
    with transaction.atomic(using=alias):
        call_command(
            "flush",
            verbosity=0,
            interactive=False,
            database=alias,
            allow_cascade=not _restores(case),
            reset_sequences=False,
            inhibit_post_migrate=not restores,
        )
