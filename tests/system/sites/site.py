"""The base class that says what an application's users do, and what must hold afterwards."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any

from tests.system.sites.user import User


class Site:
    """One application during one round. Its checks use plain SQL, so they work on any backend."""

    name: str
    requests_per_visit: int
    own_races: tuple[str, ...] = ()
    """Errors that the application's own races cause on any database without `ATOMIC_REQUESTS`."""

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
        """Return the objects created in this round, in the format in which users record them."""
        raise NotImplementedError

    def broken(self, *, raced: bool, undisturbed: bool) -> Iterator[str]:
        """Yield the violated invariants.

        `raced` means that one of `own_races` occurred, and `undisturbed` means that nothing failed.
        """
        raise NotImplementedError

    def rows(self, sql: str, *parameters: Any) -> list[Any]:
        return self.database.execute(sql, parameters).fetchall()

    def none(self, what: str, sql: str, *parameters: Any) -> Iterator[str]:
        """Report an invariant as violated if its query returns rows."""
        if rows := self.rows(sql, *parameters):
            yield f"{what}: {rows[:5]}"
