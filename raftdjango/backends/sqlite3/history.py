"""What a block has executed so far, and what its code was told: enough to run it again without its code."""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.local_transaction import Snapshot
from raftdjango.entries.immutable import immutable
from raftdjango.sql.classify import Kind, classify

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


STEPS_MAX = 200_000
"""Statements that are remembered; their parameters are what the journal holds as well."""
WRAPPERS_STEPS_MAX = 16
KEPT_BYTES_MAX = 1_000
"""Of the rows of one result."""


class Result:
    """Names the rows that a query gave."""

    __slots__ = ("_digest", "_shown", "_size", "rows")

    def __init__(self, rows: Iterable[tuple[Any, ...]] = ()) -> None:
        self._size = 0
        self._shown: list[str] = []
        self._digest: Any = None
        """In place of `_shown`, where that would be much."""
        self.rows: list[tuple[Any, ...]] | None = []
        """Themselves, while they are few: they tell which of them has changed."""
        self.add(rows)

    def add(self, rows: Iterable[tuple[Any, ...]]) -> None:
        """More rows."""
        for row in rows:
            shown = repr(row)  # which tells 1 from 1.0
            self._size += len(shown)
            if self.rows is not None and self._size <= KEPT_BYTES_MAX:
                self.rows.append(row)
                self._shown.append(shown)
                continue
            if self.rows is not None:
                self._digest = blake2b("".join(self._shown).encode("utf-8", "surrogatepass"))
                self.rows = None
                self._shown.clear()
            self._digest.update(shown.encode("utf-8", "surrogatepass"))

    def equals(self, other: Result) -> bool:
        """Whether the same rows were given, in the same order."""
        if self._digest is None or other._digest is None:
            return self._digest is other._digest and self._shown == other._shown
        return bool(self._digest.digest() == other._digest.digest())


class Answer:
    """What a statement came to."""

    __slots__ = ("count", "count_seen", "error", "key", "key_seen", "result")

    def __init__(
        self, result: Result | None, count: int = -1, key: int | None = None, error: str = ""
    ) -> None:
        self.result = result
        self.count, self.key, self.error = count, key, error
        self.count_seen = self.key_seen = False
        """Whether the block's code has asked for it."""

    def holds(self, now: Answer) -> bool:
        """Whether the block's code would be told the same now."""
        if self.result is None or now.result is None:
            same = self.result is now.result
        else:
            same = self.result.equals(now.result)
        return (
            same
            and self.error == now.error
            and (not self.count_seen or self.count == now.count)
            and (not self.key_seen or self.key == now.key)
        )


@immutable
class Step:
    """A statement that a block has executed."""

    sql: str
    params: Any
    many: bool
    as_statement: bool
    answer: Answer

    @property
    def kind(self) -> Kind:
        """How it has to be executed."""
        return classify(self.sql)


@dataclass(slots=True)
class History:
    """The steps of one transaction, bounded in number."""

    steps: list[Step] = field(default_factory=list)
    count: int = 0
    """How many there were.  Beyond `STEPS_MAX` none are kept, and the transaction cannot be replayed."""
    snapshot: Snapshot = field(default_factory=Snapshot)
    """The snapshot on which all these answers hold."""
    savepoints: list[str] = field(default_factory=list)
    """The names of the open savepoints, the outermost first."""
    writes: bool = False
    """Whether the transaction has tried to write."""
    changes_schema: bool = False

    @property
    def complete(self) -> bool:
        """Whether all steps are kept."""
        return self.count == len(self.steps)

    def add(self, step: Step) -> None:
        """Note that one more was done."""
        if self.complete and self.count < STEPS_MAX:
            self.steps.append(step)
        else:
            self.steps.clear()
        self.count += 1

    def note_savepoint(self, kind: Kind, name: str) -> bool:
        """Follow a statement about a savepoint. Return False if there is none of that name."""
        names = self.savepoints
        if kind is Kind.SAVEPOINT:
            names.append(name)
        elif name in names:
            del names[len(names) - names[::-1].index(name) - (kind is Kind.RELEASE) :]
        else:
            return False
        return True

    def forget(self, answer: Answer) -> None:
        """Take a query back: its code will not be told this answer."""
        for place in self._latest():
            if self.steps[place].answer is answer:
                del self.steps[place]
                self.count -= 1
                return

    def rewrite(self, old_sql: str, rewrite: Callable[[Step], Step]) -> None:
        """Have a replay execute something else in place of the last statement with this text."""
        for place in self._latest():
            if old_sql in self.steps[place].sql:  # A tracer may have added a comment.
                self.steps[place] = rewrite(self.steps[place])
                return

    def _latest(self) -> range:
        """Whatever wraps Django's cursors may have executed a few statements of its own since."""
        return range(len(self.steps))[::-1][:WRAPPERS_STEPS_MAX]
