"""Records a transaction's statements and their answers, so that a replay needs none of its code."""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.local_transaction import Snapshot
from raftdjango.backends.sqlite3.parameters import VALUE_BYTES, memory_of
from raftdjango.conf import get_settings
from raftdjango.entries.immutable import immutable
from raftdjango.sql.classify import Kind, parse
from raftdjango.sql.values import size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


STEPS_MAX = 200_000
"""A history keeps at most so many statements."""
BYTES_MAX = 256 * 1024 * 1024
"""It takes at most about so much memory, or four times `TRANSACTION_BYTES_MAX` if that is more."""
STEP_BYTES = 600
"""About so much memory is needed for a step, besides its SQL and its parameters."""
FIRST_STEPS = 16
"""So many steps are kept as they come, which spares short transactions the bookkeeping."""
SHARED_BYTES_MIN = 1_000
"""Equal parameters of this size or more are kept once, as when a row is saved again and again."""
NAMING_STEPS_MAX = 10_000
"""Later steps keep only a hash of their result, so that a conflict cannot name the row."""
WRAPPERS_STEPS_MAX = 16
"""Code that wraps Django's cursors may execute so many statements of its own after each one."""
KEPT_BYTES_MAX = 1_000
"""The history keeps the rows of a result up to this size, and only a hash of a larger one."""


class ResultDigest:
    """Identifies the rows that a query has returned, in a bounded amount of memory."""

    __slots__ = ("hash", "rows")

    def __init__(self, rows: Iterable[tuple[Any, ...]]) -> None:
        digest, size, kept = blake2b(), 0, []
        for row in rows:
            shown = repr(row)  # Unlike `==`, this tells 1 from 1.0.
            digest.update(shown.encode("utf-8", "surrogatepass"))
            if (size := size + len(shown)) <= KEPT_BYTES_MAX:
                kept.append(row)
        self.hash = digest.digest()
        self.rows = kept if size <= KEPT_BYTES_MAX else None
        """The rows themselves if they are few, so that a conflict can name the changed one."""


@dataclass(slots=True, eq=False)
class StatementAnswer:
    """What the project's code can learn from one statement: rows, row count, last key or error."""

    result: ResultDigest | None
    count: int = -1
    key: int | None = None
    error: str = ""
    count_seen: bool = False
    key_seen: bool = False
    """Whether the project's code has read `rowcount`, and whether it has read `lastrowid`."""

    def holds(self, now: StatementAnswer) -> bool:
        """Return whether `now` is the same answer in all that the project's code has read."""
        return (
            (self.result and self.result.hash) == (now.result and now.result.hash)
            and self.error == now.error
            and (not self.count_seen or self.count == now.count)
            and (not self.key_seen or self.key == now.key)
        )


@immutable
class HistoryStep:
    """A statement that the transaction has executed, with its answer."""

    sql: str
    params: Any
    many: bool
    as_statement: bool
    answer: StatementAnswer

    @property
    def kind(self) -> Kind:
        return parse(self.sql).kind


@dataclass(slots=True)
class History:
    """What one transaction has done so far."""

    steps: list[HistoryStep] = field(default_factory=list)
    count: int = 0
    """The number of statements. If they are too many to keep, no replay is possible."""
    snapshot: Snapshot = Snapshot()  # noqa: RUF009 - a tuple
    """The snapshot on which all these answers hold."""
    savepoints: list[str] = field(default_factory=list)
    """The names of the open savepoints, the outermost first."""
    writes: bool = False
    """Whether the transaction has tried to write."""
    changes_schema: bool = False
    _size: int = 0
    _shared: dict[tuple[type, Any], Any] = field(default_factory=dict)

    @property
    def complete(self) -> bool:
        """Whether all steps are kept."""
        return self.count == len(self.steps)

    def add(self, step: HistoryStep) -> None:
        """Append a step, or only count it if the history has grown too long."""
        is_kept = self.complete and self.count < STEPS_MAX
        if is_kept and self.count >= FIRST_STEPS:
            step = self._compact(step)
            is_kept = self._size <= max(BYTES_MAX, 4 * get_settings().transaction_bytes_max)
        if is_kept:
            self.steps.append(step)
        else:
            self.steps.clear()
            self._shared.clear()
        self.count += 1

    def _compact(self, step: HistoryStep) -> HistoryStep:
        """Return a step that shares what it can with earlier ones, and count its memory."""
        self._size += STEP_BYTES
        if step.answer.result is not None and self.count >= NAMING_STEPS_MAX:
            step.answer.result.rows = None
        params = step.params
        if type(params) is tuple and size_of(params) >= SHARED_BYTES_MIN:
            params = tuple([self._share(value, SHARED_BYTES_MIN) for value in params])
            self._size += VALUE_BYTES * len(params)
        else:
            self._size += sum(map(memory_of, params if type(params) is list else [params]))
        return HistoryStep(self._share(step.sql), params, step.many, step.as_statement, step.answer)

    def _share(self, value: Any, length_min: int = 0) -> Any:
        """Return the equal text or blob of an earlier step, or else count the memory of this."""
        if type(value) is not str and type(value) is not bytes:
            return value
        key = type(value), value
        if len(value) < length_min or key not in self._shared:
            self._size += len(value)
        return value if len(value) < length_min else self._shared.setdefault(key, value)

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

    def forget(self, answer: StatementAnswer) -> None:
        """Remove a query whose answer the project's code will not get."""
        for place in self._latest():
            if self.steps[place].answer is answer:
                del self.steps[place]
                self.count -= 1
                return

    def rewrite(self, old_sql: str, rewrite: Callable[[HistoryStep], HistoryStep]) -> None:
        """Have a replay execute something else in place of the last statement with this SQL."""
        for place in self._latest():
            if old_sql in self.steps[place].sql:  # A tracer may have added a comment.
                self.steps[place] = rewrite(self.steps[place])
                return

    def _latest(self) -> range:
        """Return the positions of the last few steps, the latest first."""
        return range(len(self.steps))[::-1][:WRAPPERS_STEPS_MAX]
