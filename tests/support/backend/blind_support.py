"""Shared helpers for the tests of blind writes."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
from django.db import connection

from raftdjango.backends.sqlite3.committer import Committer
from raftdjango.backends.sqlite3.planner import Planner
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.formats.entries import WriteSet
from tests.support.backend.helpers import elsewhere

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


both_ways = pytest.mark.parametrize(
    "_database",
    [
        pytest.param(None, marks=pytest.mark.django_db(transaction=True), id="committed"),
        pytest.param(None, marks=pytest.mark.django_db, id="in a TestCase"),
    ],
)
committed = pytest.mark.django_db(transaction=True)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[WriteSet]:
    """The write-sets that are proposed."""
    return _noting(monkeypatch, lambda body: body)


@pytest.fixture
def proposed(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The kinds of operations of each write-set that is proposed."""
    return _noting(
        monkeypatch, lambda body: [type(operation).__name__ for operation in body.operations]
    )


def _noting(monkeypatch: pytest.MonkeyPatch, note: Callable[[WriteSet], Any]) -> list[Any]:
    seen: list[Any] = []
    original = Proposer.propose

    def propose(proposer: Proposer, body: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(body, WriteSet):
            seen.append(note(body))
        return original(proposer, body, *args, **kwargs)

    monkeypatch.setattr(Proposer, "propose", propose)
    return seen


@contextmanager
def never_blind() -> Iterator[None]:
    """Disable blind writes, so that every write is executed locally and captured."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Planner, "_target_table", lambda *_: None)
        yield


def stored(table: str, key: Any) -> list[Any]:
    """Return the storage class and stored value of each of a row's non-key columns."""
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT name FROM pragma_table_xinfo('{table}') WHERE NOT pk")
        columns = [name for (name,) in cursor.fetchall()]
        terms = ", ".join(f'typeof("{name}"), quote("{name}")' for name in columns)
        cursor.execute(f'SELECT {terms} FROM "{table}" WHERE rowid = %s', [key])
        (row,) = cursor.fetchall()
    return list(row)


def overtake(work: Callable[[], Any]) -> None:
    """Run `work` in another thread just before the next transaction is proposed.

    The transaction's locks are released first, but the transaction is not notified.
    """
    original = Committer.propose

    def propose(committer: Committer, write_set: WriteSet) -> Any:
        patch.undo()
        committer.proposer.client.unlock(committer.lock.token)
        elsewhere(work)
        return original(committer, write_set)

    patch = pytest.MonkeyPatch()
    patch.setattr(Committer, "propose", propose)
