"""Has the next commits of a test fail in the ways in which a cluster can make them fail.

    with inject(conflict, times=2):
        book(seat)  # meets two conflicts, then commits

This works only with test databases, so it cannot be left on in production.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.testing.cluster import InProcessClient
from raftdjango.testing.injection import Fault, Injection, switch_off, switch_on
from raftdjango.testing.testcase import in_test_case

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = [
    "Fault",
    "FaultNotMet",
    "Injection",
    "conflict",
    "constraint_conflict",
    "inject",
    "unavailable",
    "uncertain",
]

conflict = Fault.CONFLICT
constraint_conflict = Fault.CONSTRAINT_CONFLICT
unavailable = Fault.UNAVAILABLE
uncertain = Fault.UNCERTAIN


class FaultNotMet(AssertionError):
    """A test asked for more faults than it made commits, so it does not test what it says."""


@contextmanager
def inject(
    fault: Fault,
    *,
    times: int | None = 1,
    using: str = DEFAULT_DB_ALIAS,
    applied: bool = False,
    before: Callable[[], object] | None = None,
) -> Iterator[Injection]:
    """Have the next `times` commits to the database `using`, from any thread, end in `fault`.

    With `times=None` every commit inside fails. For `uncertain`, `applied` says whether the write
    is really applied, which `CommitUncertain.resolve()` then reports. Nested injections happen in
    the order in which they were entered. Another thread calls `before` just before each failing
    commit, which only a `TransactionTestCase` allows.

    Raise `FaultNotMet` at the end if there were fewer commits than `times`.
    """
    if applied and fault is not Fault.UNCERTAIN:
        raise ValueError("Only the outcome `uncertain` may have been applied.")
    if times is not None and times < 1:
        raise ValueError(f"A fault happens at least once, not {times} times.")
    _check_test_database(using)
    if before is not None and in_test_case(connections[using]):
        raise ImproperlyConfigured(
            "inject(before=...) writes on another connection, and a TestCase's transaction keeps all others "
            "out. Use TransactionTestCase, or django_db(transaction=True)."
        )
    _settle(using)
    injection = Injection(fault, times, applied=applied, before=before)
    switch_on(using, injection)
    try:
        yield injection
        _settle(using)
    finally:
        switch_off(using, injection)
    if not injection.happened or not (injection.times is None or injection.is_spent):
        wanted = "at least once" if injection.times is None else f"{injection.times} times"
        raise FaultNotMet(
            f"{fault.name.lower()} was to happen {wanted} on {using!r} and happened "
            f"{injection.happened} times: fewer transactions were committed."
        )


def _check_test_database(using: str) -> None:
    replication = getattr(connections[using], "replication", None)
    if replication is None:
        raise ImproperlyConfigured(f"{using!r} is not a replicated database: no such faults there.")
    if not isinstance(replication.client, InProcessClient):
        raise ImproperlyConfigured(
            f"Faults can be injected into test databases only, and {using!r} is not one: run this "
            "under Django's test runner or pytest-django."
        )


def _settle(using: str) -> None:
    """Commit the block that `delete()` has opened in a `TestCase`, on its own side of the fault."""
    if in_test_case(connections[using]):
        replication_of(connections[using]).transaction.committer.commit_pending_block()
