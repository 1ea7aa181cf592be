"""Fault injection for testing how your code handles failed commits and stale reads.

    with inject(conflict, times=2):
        book(seat)  # The first two attempts fail with a conflict, and the third commits.

Faults can only be injected into test databases, so they cannot be left enabled in production.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.testing.cluster import InProcessClient, InProcessCluster
from raftdjango.testing.injection import Fault, Injection, activate, deactivate
from raftdjango.testing.lagging import LaggingMachines
from raftdjango.testing.testcase import in_test_case

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = [
    "Fault",
    "FaultNotMet",
    "Injection",
    "conflict",
    "constraint_conflict",
    "failed_wait",
    "inject",
    "lag",
    "unavailable",
    "uncertain",
]

conflict = Fault.CONFLICT
constraint_conflict = Fault.CONSTRAINT_CONFLICT
failed_wait = Fault.FAILED_WAIT
unavailable = Fault.UNAVAILABLE
uncertain = Fault.UNCERTAIN


class FaultNotMet(AssertionError):
    """The test triggered an injected fault less often than it had requested."""


@contextmanager
def inject(
    fault: Fault,
    *,
    times: int | None = 1,
    using: str = DEFAULT_DB_ALIAS,
    applied: bool = False,
    before: Callable[[], object] | None = None,
) -> Iterator[Injection]:
    """Make the next `times` commits to the database `using` fail with `fault`.

    Commits from all threads are affected. If `times` is None, every commit inside the block fails.
    Nested injections are triggered in the order in which they were entered.

    The `failed_wait` fault instead fails the next `times` waits for current data, such as the wait
    before a request's first read. The read raises `ClusterUnavailable`, so a request gets a 503.

    For the `uncertain` fault, `applied` determines whether the write is actually applied, and
    therefore what `CommitUncertain.resolve()` returns.

    If `before` is given, it is called in another thread just before each commit that fails. Use it
    to write a conflicting row. This requires a `TransactionTestCase`.

    Raise `FaultNotMet` on leaving the block if there were fewer than `times` commits, or if `times`
    is None and there were no commits at all.
    """
    injection = Injection(fault, times, applied=applied, before=before)
    _check_arguments(injection)
    _check_test_database(using)
    if before is not None and in_test_case(connections[using]):
        raise ImproperlyConfigured(
            "inject(before=...) cannot be used in a TestCase because the callback writes on a "
            "separate connection, which the test's transaction would block. Use "
            "TransactionTestCase or django_db(transaction=True)."
        )
    _commit_deferred_writes(using)
    activate(using, injection)
    try:
        yield injection
        _commit_deferred_writes(using)
    finally:
        deactivate(using, injection)
    _check_triggered(injection, using)


@contextmanager
def lag() -> Iterator[None]:
    """Serve each request in the block on a machine that has only the data from before the block.

    As in production, that machine catches up with a database when the request waits for current
    data or writes, so only a read under a level such as `local()` is stale. The code outside
    requests runs on one more such machine. All databases catch up at the end of the block.

    This requires a `TransactionTestCase`. Raise `FaultNotMet` on leaving the block if Django has
    not handled any request.
    """
    if not component_overrides:
        raise ImproperlyConfigured(
            "Cannot use lag() because there is no replicated test database. Run this code with "
            "Django's test runner or pytest-django."
        )
    if any(in_test_case(connections[alias]) for alias in component_overrides):
        raise ImproperlyConfigured(
            "lag() cannot be used in a TestCase, because the test's transaction always sees its "
            "own writes. Use TransactionTestCase or django_db(transaction=True)."
        )
    paths = [str(connections[alias].settings_dict["NAME"]) for alias in component_overrides]
    machines = LaggingMachines(InProcessCluster.of(path) for path in paths)
    with machines.installed():
        yield
    if not machines.request_count:
        raise FaultNotMet(
            "lag() had no effect, because Django did not handle any request in its block. Send "
            "requests with a test client instead of calling the views directly."
        )


def _check_arguments(injection: Injection) -> None:
    if injection.applied and injection.fault is not Fault.UNCERTAIN:
        raise ValueError("applied=True can only be used with the 'uncertain' fault.")
    if injection.before is not None and injection.fault is Fault.FAILED_WAIT:
        raise ValueError("The before argument cannot be used with the 'failed_wait' fault.")
    if injection.times is not None and injection.times < 1:
        raise ValueError(f"The times argument must be None or at least 1, not {injection.times}.")


def _check_test_database(using: str) -> None:
    replication = getattr(connections[using], "replication", None)
    if replication is None:
        raise ImproperlyConfigured(
            f"Cannot inject faults into {using!r} because it is not a replicated database."
        )
    if not isinstance(replication.client, InProcessClient):
        raise ImproperlyConfigured(
            f"Cannot inject faults into {using!r} because it is not a test database. Run this code "
            "with Django's test runner or pytest-django."
        )


def _check_triggered(injection: Injection, using: str) -> None:
    """Raise `FaultNotMet` if the fault was triggered less often than requested."""
    if injection.happened and (injection.times is None or injection.is_exhausted):
        return
    expected = "at least once" if injection.times is None else f"{injection.times} time(s)"
    if injection.fault is Fault.FAILED_WAIT:
        reason = (
            "Too few reads waited for current data. A read does not wait under local(), or if its "
            "request or transaction has already waited."
        )
    else:
        reason = "The test did not commit enough transactions."
    raise FaultNotMet(
        f"Expected the {injection.fault.name.lower()} fault to occur {expected} on database "
        f"{using!r}, but it occurred {injection.happened} time(s). {reason}"
    )


def _commit_deferred_writes(using: str) -> None:
    """Commit any writes that are still pending in a `TestCase`, for example after a `delete()`.

    Otherwise, a write made before `inject()` could trigger the fault, and a write made at the end
    of the block could miss it.
    """
    if in_test_case(connections[using]):
        replication_of(connections[using]).transaction.router.commit_pending_block()
