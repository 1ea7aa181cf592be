"""Shared helpers for backend tests: other connections, threads, and recorded entries."""

from __future__ import annotations

import itertools
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connection, connections

from raftdjango.formats.entries import WriteSet, decode_command
from raftdjango.testing.cluster import InProcessCluster
from tests.support.backend.yielding import slow_to_yield

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.formats.entries import Operation

_far_keys = itertools.count(10**9, 10**6)


def far_key() -> int:
    """Return a primary key far above any that earlier tests can have used."""
    return next(_far_keys)


def elsewhere(function: Callable[[], Any]) -> Any:
    """Run `function` in another thread, which has its own connections. Return the result."""
    result: list[Any] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            result.append(function())
        except BaseException as error:
            errors.append(error)
        finally:
            connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    thread.join(60)
    assert not thread.is_alive(), "the other thread hangs"
    if errors:
        raise errors[0]
    return result[0]


def together(function: Callable[[int], Any], count: int) -> list[Any]:
    """Run `function(0)` to `function(count - 1)` concurrently, and return their results."""
    results: list[Any] = [None] * count
    errors: list[BaseException] = []
    barrier = threading.Barrier(count)

    def run(number: int) -> None:
        try:
            barrier.wait(60)
            results[number] = function(number)
        except BaseException as error:
            errors.append(error)
        finally:
            connections.close_all()

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    with slow_to_yield():
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(120)
    assert not any(thread.is_alive() for thread in threads), "a thread hangs"
    if errors:
        raise errors[0]
    return results


@contextmanager
def entries(alias: str = DEFAULT_DB_ALIAS) -> Iterator[list[WriteSet]]:
    """Collect the write-sets that are applied during the block, from any connection."""
    consensus = InProcessCluster.of(str(connections[alias].settings_dict["NAME"]))
    found: list[WriteSet] = []
    apply_batch = consensus.applier.apply_batch

    def noting(batch: Any) -> Any:
        for entry in batch:
            body = decode_command(entry.command).body
            if isinstance(body, WriteSet):
                found.append(body)
        return apply_batch(batch)

    consensus.applier.apply_batch = noting
    try:
        yield found
    finally:
        consensus.applier.apply_batch = apply_batch


def kinds(write_set: WriteSet) -> list[str]:
    """Return the type names of the write-set's operations, in order."""
    return [type(operation).__name__ for operation in write_set.operations]


def only(write_sets: list[WriteSet]) -> tuple[Operation, ...]:
    """The operations of the only write-set."""
    (write_set,) = write_sets
    return write_set.operations


def raw(sql: str, params: Any = None) -> Any:
    """Execute SQL and return its rows, if any."""
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall() if cursor.description else None


def applied_index() -> int:
    """Return the applied index of the local database."""
    return int(raw("SELECT applied_index FROM raftdjango_state")[0][0])
