"""The base class that says what an application's users do, and what must hold afterwards."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any

from tests.system.sites.user import User


class Site:
    """An application in one round. Its checks are plain SQL, so that they need no backend."""

    name: str
    requests_per_visit: int
    own_races: tuple[str, ...] = ()
    """The errors that it has on any database, by chance, unless `ATOMIC_REQUESTS` is set."""

    def __init__(self, number: int, visits: int, database: sqlite3.Connection) -> None:
        self.round = number
        self.visits = visits
        self.database = database

    def phases(self) -> list[list[Callable[[User], None]]]:
        """List what each user does; all users begin a phase at the same moment."""
        return [[lambda user, n=n: self.visit(user, n) for n in range(self.visits)]]

    def visit(self, user: User, number: int) -> None:
        raise NotImplementedError

    def things(self) -> list[tuple[str, Any]]:
        """Read what the users made in this round, in the form in which they remember it."""
        raise NotImplementedError

    def broken(self, *, raced: bool, undisturbed: bool) -> Iterator[str]:
        """Name the broken invariants.

        `raced` says that one of `own_races` happened, and `undisturbed` that nothing failed at all.
        """
        raise NotImplementedError

    def rows(self, sql: str, *parameters: Any) -> list[Any]:
        return self.database.execute(sql, parameters).fetchall()

    def none(self, what: str, sql: str, *parameters: Any) -> Iterator[str]:
        """Name an invariant as broken if its query finds rows."""
        if rows := self.rows(sql, *parameters):
            yield f"{what}: {rows[:5]}"
