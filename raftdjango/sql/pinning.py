"""Makes `random()`, `CURRENT_TIMESTAMP` and `'now'` give the same result on every node.

Every node executes the statements of a migration itself. The SQL functions that would read the
clock or draw random numbers are therefore replaced with ones that use the time and the seed in the
log entry, its `Pins`. `unpinnable()` finds SQL for which that is not enough, and the backend
refuses such SQL.

SQLite cannot restore a built-in function once it is replaced, so the replacements stay on the
connection while nothing is pinned.
"""

from __future__ import annotations

import datetime as dt
import random
import sqlite3
import uuid
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Literal, Protocol

from raftdjango.sql.tokenizer import NO_TOKEN, TokenKind, tokenize
from raftdjango.sql.values import evaluate

if TYPE_CHECKING:
    from collections.abc import Iterator

RANDOM_BYTES_MAX = 1_000_000_000
_NOW = "now"
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_SUBSECOND = frozenset({"subsec", "subsecond"})
_LOCAL_TIME = frozenset({"localtime", "utc"})
_TIME_ARGUMENTS = {
    # The positions of each function's arguments that are time values.
    "date": (0,),
    "time": (0,),
    "datetime": (0,),
    "julianday": (0,),
    "unixepoch": (0,),
    "strftime": (1,),
    "timediff": (0, 1),
}
_CURRENT = {
    "current_timestamp": slice(0, 19),
    "current_date": slice(0, 10),
    "current_time": slice(11, 19),
}

TIME_AND_RANDOM_FUNCTIONS = frozenset(
    {*_TIME_ARGUMENTS, "random", "randomblob", "rand", "uuidv4", "uuidv7"}
)
"""The functions that may read the clock or draw random numbers.

The applier lets them do so only in a statement that has pins, and not while it applies rows.
"""
PINNED_FUNCTIONS = TIME_AND_RANDOM_FUNCTIONS | _CURRENT.keys()
FORBIDDEN_FUNCTIONS = {
    "changes": "depends on what the connection did before",
    "last_insert_rowid": "depends on what the connection did before",
    "total_changes": "depends on what the connection did before",
    "load_extension": "loads code into one node only",
    "fts3_tokenizer": "loads code into one node only",
    "readfile": "reads a file of one node",
    "writefile": "writes a file of one node",
    "edit": "starts a program on one node",
    "sqlite_compileoption_get": "depends on how SQLite was built",
    "sqlite_compileoption_used": "depends on how SQLite was built",
    "sqlite_offset": "depends on how the file is laid out",
    "sqlite_source_id": "depends on the version of SQLite",
    "sqlite_version": "depends on the version of SQLite",
}
_FORBIDDEN_TABLES = {
    "bytecode": "depends on the version of SQLite",
    "dbstat": "depends on how the file is laid out",
    "sqlite_dbpage": "depends on how the file is laid out",
    "sqlite_stmt": "depends on the connection",
    "tables_used": "depends on the version of SQLite",
}


class PinnedValues(Protocol):
    """The seed and the time that a log entry fixes for one statement, as in `entries.Pins`."""

    @property
    def random_seed(self) -> bytes: ...

    @property
    def now(self) -> str: ...


class _RandomBytes:
    """An endless stream of bytes that depends only on a seed, and not on the version of Python."""

    def __init__(self, seed: bytes) -> None:
        self._seed = blake2b(seed).digest()
        self._blocks = 0
        self._buffer = b""

    def take(self, count: int) -> bytes:
        first = self._blocks
        self._blocks += max(0, -(-(count - len(self._buffer)) // 64))
        self._buffer += b"".join(
            blake2b(block.to_bytes(8, "big"), key=self._seed).digest()
            for block in range(first, self._blocks)
        )
        taken, self._buffer = self._buffer[:count], self._buffer[count:]
        return taken


class Pinning:
    """Replaces a connection's time and random functions with ones that `pinned()` controls."""

    def __init__(
        self, connection: sqlite3.Connection, *, outside: Literal["real", "refused"] = "real"
    ) -> None:
        """`outside` says what the functions do while nothing is pinned.

        With "real" they behave as SQLite's own. With "refused" they fail if they would read the
        clock or draw random numbers. The applier needs that, because a column's default or a CHECK
        constraint could otherwise use each node's own time.
        """
        self._connection = connection
        self._outside = outside
        self._now: str | None = None
        self._random: _RandomBytes | None = None
        self._installed = False
        if outside == "refused":
            self._install()

    @contextmanager
    def pinned(self, pins: PinnedValues) -> Iterator[None]:
        """Make the functions compute their results from `pins` within the `with` block."""
        self._install()
        before = self._now, self._random
        self._now, self._random = pins.now, _RandomBytes(pins.random_seed)
        try:
            yield
        finally:
            self._now, self._random = before

    def _install(self) -> None:
        if self._installed:
            return
        create = self._connection.create_function
        for name in _CURRENT:
            create(name, 0, self._current(name), deterministic=True)
        known = str(evaluate("group_concat(name, ' ') FROM pragma_function_list")).split()
        for name in _TIME_ARGUMENTS:
            if name in known:
                create(name, -1, self._time_function(name), deterministic=True)
        create("random", 0, self._random_integer)
        create("randomblob", 1, self._random_blob)
        # Django adds these functions, the last two since version 6.1.
        create("rand", 0, self._random_fraction)
        create("uuidv4", 0, self._uuid4)
        create("uuidv7", 0, self._uuid7)
        self._installed = True

    def _refuse(self, what: str) -> None:
        if self._outside == "refused":
            raise ValueError(f"{what} would differ from node to node.")

    def _current(self, name: str) -> Any:
        part = _CURRENT[name]

        def current() -> Any:
            if self._now is not None:
                return self._now[part]
            self._refuse(name)
            return evaluate(name)

        return current

    def _time_function(self, name: str) -> Any:
        positions = _TIME_ARGUMENTS[name]

        def compute(*arguments: Any) -> Any:
            values = [_as_time_argument(argument) for argument in arguments]
            if len(values) == positions[0]:
                values.append(_NOW)
            first = values[positions[0]] if len(values) > positions[0] else None
            if isinstance(first, str) and first.lower() in _SUBSECOND and len(positions) == 1:
                values.insert(positions[0], _NOW)
            for position in positions:
                if len(values) > position and isinstance(values[position], str):
                    values[position] = self._time_value(name, values[position])
            for value in values[positions[-1] + 1 :]:
                if isinstance(value, str) and _is_local_time(value):
                    self._refuse_local_time(value)
            marks = ", ".join("?" * len(values))
            return evaluate(f"{name}({marks})", values)

        return compute

    def _time_value(self, name: str, value: str) -> str:
        if value.lower() != _NOW:
            return value
        if self._now is not None:
            return self._now
        self._refuse(f"{name}('now')")
        return value

    def _refuse_local_time(self, modifier: str) -> None:
        if self._now is not None or self._outside == "refused":
            raise ValueError(f"'{modifier}' depends on the time zone of the machine.")

    def _random_integer(self) -> int:
        return int.from_bytes(self._bytes("random()", 8), "big", signed=True)

    def _random_blob(self, count: Any) -> bytes:
        # Like SQLite, return at least one byte.
        return self._bytes("randomblob()", min(max(int(count or 0), 1), RANDOM_BYTES_MAX))

    def _random_fraction(self) -> float:
        return (int.from_bytes(self._bytes("RAND()", 7), "big") >> 3) / 2**53

    def _uuid4(self) -> str:
        return uuid.UUID(bytes=self._bytes("UUID4()", 16), version=4).hex

    def _uuid7(self) -> str:
        """Return a UUID of version 7 (RFC 9562, section 5.7) with the pinned time and seed."""
        rest = self._uuid4()[13:]
        if self._now is None:
            # Django offers this function only on Python 3.14 and later, which have `uuid7()`.
            return str(uuid.uuid7().hex)  # type: ignore[attr-defined]
        ms = (dt.datetime.fromisoformat(f"{self._now}Z") - _EPOCH) // dt.timedelta(milliseconds=1)
        return f"{ms:012x}7{rest}"

    def _bytes(self, what: str, count: int) -> bytes:
        if self._random is not None:
            return self._random.take(count)
        self._refuse(what)
        return random.SystemRandom().randbytes(count)


def _is_local_time(modifier: str) -> bool:
    return modifier.strip().lower() in _LOCAL_TIME


def _as_time_argument(argument: Any) -> Any:
    """Convert an argument as SQLite's time functions do, to recognise every spelling of 'now'.

    They read a blob as text, and a text only up to its first NUL.
    """
    if isinstance(argument, bytes):
        argument = argument.decode("utf-8", "replace")
    return argument.partition("\0")[0] if isinstance(argument, str) else argument


def unpinnable(sql: str, *, in_time_zone: bool = False) -> str | None:
    """Return why a statement could give different results on different nodes, or None.

    With `in_time_zone`, the statement may depend on the machine's time zone.

    The check looks only at the text and errs on the safe side. It needlessly refuses a column named
    like one of SQLite's diagnostic tables, but quoting a forbidden name does not hide it.
    """
    in_time_function = [False]  # One item for each open parenthesis.
    for before, token in pairwise(chain([NO_TOKEN], tokenize(sql))):
        if token.kind is TokenKind.STRING:
            if in_time_function[-1] and not in_time_zone and _is_local_time(token.unquoted):
                return f"the modifier {token.text} depends on the time zone of the machine"
        elif token.is_identifier:
            name = token.unquoted.lower()
            if name.startswith("pragma_"):
                return f"{name} describes one node's database"
            if name in _FORBIDDEN_TABLES:
                return f"{name} {_FORBIDDEN_TABLES[name]}"
        elif token.symbol == "(":
            function = before.unquoted.lower() if before.is_identifier else ""
            if function in FORBIDDEN_FUNCTIONS:
                return f"{function}() {FORBIDDEN_FUNCTIONS[function]}"
            # In the arguments of Django's functions, 'UTC' names a time zone and is no modifier.
            is_within = in_time_function[-1] and not function.startswith("django_")
            in_time_function.append(is_within or function in _TIME_ARGUMENTS)
        elif token.symbol == ")" and len(in_time_function) > 1:
            in_time_function.pop()
    return None
