"""Makes `random()`, `CURRENT_TIMESTAMP` and `'now'` give the same result on every node.

Every node executes a migration's statements independently. SQL functions that read the clock or
generate random numbers are therefore replaced with versions that use the timestamp and seed stored
in the log entry (its `Pins`). Some SQL is nondeterministic even then. `nondeterminism_reason()`
detects such SQL so that the backend can reject it.

SQLite cannot restore a built-in function after it has been overridden, so the replacements remain
installed on the connection even while no values are pinned.
"""

from __future__ import annotations

import datetime as dt
import random
import sqlite3
import uuid
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.formats.sql.tokenizer import NO_TOKEN, TokenKind, tokenize
from raftdjango.formats.sql.values import evaluate

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.sql.tokenizer import Token

RANDOM_BYTES_MAX = 1_000_000_000
_RANDOM_BLOCK_BYTES = 64
_NOW = "now"
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_SUBSECOND_MODIFIERS = frozenset({"subsec", "subsecond"})
_LOCAL_TIME_MODIFIERS = frozenset({"localtime", "utc"})
_TIME_POSITIONS_BY_FUNCTION = {
    # Maps each date and time function to the positions of its time value arguments.
    "date": (0,),
    "time": (0,),
    "datetime": (0,),
    "julianday": (0,),
    "unixepoch": (0,),
    "strftime": (1,),
    "timediff": (0, 1),
}
_TIMESTAMP_SLICES_BY_FUNCTION = {
    "current_timestamp": slice(0, 19),
    "current_date": slice(0, 10),
    "current_time": slice(11, 19),
}

TIME_AND_RANDOM_FUNCTIONS = frozenset(
    {*_TIME_POSITIONS_BY_FUNCTION, "random", "randomblob", "rand", "uuidv4", "uuidv7"}
)
"""SQL functions that may read the clock or generate random numbers.

The applier allows such calls only in statements with pinned values, never in row changes.
"""
PINNED_FUNCTIONS = TIME_AND_RANDOM_FUNCTIONS | _TIMESTAMP_SLICES_BY_FUNCTION.keys()

IS_PLAIN_CONNECTION_SQL = "hex(strftime(x'ff', 0)) = 'FF'"
"""An expression that is true only on a connection that has SQLite's own `strftime()`.

SQLite copies an invalid byte from the format, whereas `_as_time_argument()` replaces it. A new SQL
function would be clearer, but the nodes of release 0.9 must be able to evaluate the expression.
It is stored in triggers, so neither its text nor its result may ever change.
"""

_DEPENDS_ON_CONNECTION = "The result of {name} depends on the state of the database connection."
_DEPENDS_ON_BUILD = "The result of {name} depends on SQLite's compile-time options."
_DEPENDS_ON_LAYOUT = "The result of {name} depends on the physical layout of the database file."
_DEPENDS_ON_VERSION = "The result of {name} depends on the SQLite version."
_LOADS_CODE = "The function {name} loads code on only one node."

FORBIDDEN_FUNCTIONS = {
    "changes": _DEPENDS_ON_CONNECTION,
    "last_insert_rowid": _DEPENDS_ON_CONNECTION,
    "total_changes": _DEPENDS_ON_CONNECTION,
    "load_extension": _LOADS_CODE,
    "fts3_tokenizer": _LOADS_CODE,
    "readfile": "The function {name} reads a file that is local to one node.",
    "writefile": "The function {name} writes a file that is local to one node.",
    "edit": "The function {name} starts a program on only one node.",
    "sqlite_compileoption_get": _DEPENDS_ON_BUILD,
    "sqlite_compileoption_used": _DEPENDS_ON_BUILD,
    "sqlite_offset": _DEPENDS_ON_LAYOUT,
    "sqlite_source_id": _DEPENDS_ON_VERSION,
    "sqlite_version": _DEPENDS_ON_VERSION,
}
"""Maps each SQL function that cannot be replicated to a message template that explains why."""
_FORBIDDEN_TABLES = {
    "bytecode": _DEPENDS_ON_VERSION,
    "dbstat": _DEPENDS_ON_LAYOUT,
    "sqlite_dbpage": _DEPENDS_ON_LAYOUT,
    "sqlite_stmt": _DEPENDS_ON_CONNECTION,
    "tables_used": _DEPENDS_ON_VERSION,
}


class PinnedValues(Protocol):
    """The random seed and timestamp stored in the log for a statement. See `entries.Pins`."""

    @property
    def random_seed(self) -> bytes: ...

    @property
    def now(self) -> str: ...


class _RandomBytes:
    """A pseudorandom byte stream that depends only on its seed, not on the Python version."""

    def __init__(self, seed: bytes) -> None:
        self._seed = blake2b(seed).digest()
        self._block_count = 0
        self._buffer = b""

    def read(self, count: int) -> bytes:
        first_block = self._block_count
        missing_bytes = max(0, count - len(self._buffer))
        self._block_count += (missing_bytes + _RANDOM_BLOCK_BYTES - 1) // _RANDOM_BLOCK_BYTES
        self._buffer += b"".join(
            blake2b(block.to_bytes(8, "big"), key=self._seed).digest()
            for block in range(first_block, self._block_count)
        )
        data = self._buffer[:count]
        self._buffer = self._buffer[count:]
        return data


class Pinning:
    """Overrides a connection's time and random functions so that their results can be pinned."""

    def __init__(self, connection: sqlite3.Connection, *, require_pins: bool = False) -> None:
        """Prepare to pin values on `connection`.

        By default, the functions behave like SQLite's built-in versions outside a `pinned()` block.
        If `require_pins` is true, they fail instead of reading the clock or generating random
        numbers. The applier relies on this, because a column default or a CHECK constraint could
        otherwise use each node's own clock.
        """
        self._connection = connection
        self._require_pins = require_pins
        self._now: str | None = None
        self._random: _RandomBytes | None = None
        self._installed = False
        if require_pins:
            self.install()

    @contextmanager
    def pinned(self, pins: PinnedValues) -> Iterator[None]:
        """Derive the results of the time and random functions from `pins` within the block."""
        self.install()
        previous_now = self._now
        previous_random = self._random
        self._now = pins.now
        self._random = _RandomBytes(pins.random_seed)
        try:
            yield
        finally:
            self._now = previous_now
            self._random = previous_random

    def override_strftime(self) -> None:
        """Make `IS_PLAIN_CONNECTION_SQL` false, without slowing down the other functions."""
        function = self._time_function("strftime")
        self._connection.create_function("strftime", -1, function, deterministic=True)

    def install(self) -> None:
        """Override the functions, unless they are already overridden."""
        if self._installed:
            return
        # In an untrusted schema, triggers and defaults could no longer call these functions.
        if not self._connection.execute("PRAGMA trusted_schema").fetchall()[0][0]:
            self._connection.execute("PRAGMA trusted_schema = ON")
        create = self._connection.create_function
        for name in _TIMESTAMP_SLICES_BY_FUNCTION:
            create(name, 0, self._current_time_function(name), deterministic=True)
        built_in_names = str(evaluate("group_concat(name, ' ') FROM pragma_function_list")).split()
        for name in _TIME_POSITIONS_BY_FUNCTION:
            if name in built_in_names:
                create(name, -1, self._time_function(name), deterministic=True)
        create("random", 0, self._random_integer)
        create("randomblob", 1, self._random_blob)
        # Django registers these three functions. uuidv4() and uuidv7() were added in Django 6.1.
        create("rand", 0, self._random_fraction)
        create("uuidv4", 0, self._uuid4)
        create("uuidv7", 0, self._uuid7)
        self._installed = True

    def _check_unpinned_allowed(self, expression: str) -> None:
        # The driver replaces the message of any exception raised in an SQL function with a fixed
        # text, so this wording never becomes part of an apply result.
        if self._require_pins:
            raise ValueError(f"{expression} would return a different value on each node.")

    def _current_time_function(self, name: str) -> Any:
        timestamp_slice = _TIMESTAMP_SLICES_BY_FUNCTION[name]

        def current() -> Any:
            if self._now is not None:
                return self._now[timestamp_slice]
            self._check_unpinned_allowed(name)
            return evaluate(name)

        return current

    def _time_function(self, name: str) -> Any:
        positions = _TIME_POSITIONS_BY_FUNCTION[name]

        def compute(*arguments: Any) -> Any:
            values = [_as_time_argument(argument) for argument in arguments]
            _insert_implicit_now(values, positions)
            for position in positions:
                if len(values) > position and isinstance(values[position], str):
                    values[position] = self._time_value(name, values[position])
            for modifier in values[positions[-1] + 1 :]:
                if isinstance(modifier, str) and _is_local_time(modifier):
                    self._check_local_time_allowed(modifier)
            placeholders = ", ".join("?" * len(values))
            return evaluate(f"{name}({placeholders})", values)

        return compute

    def _time_value(self, name: str, value: str) -> str:
        if value.lower() != _NOW:
            return value
        if self._now is not None:
            return self._now
        self._check_unpinned_allowed(f"{name}('now')")
        return value

    def _check_local_time_allowed(self, modifier: str) -> None:
        if self._now is not None or self._require_pins:
            raise ValueError(f"The modifier '{modifier}' depends on the machine's time zone.")

    def _random_integer(self) -> int:
        return int.from_bytes(self._random_bytes("random()", 8), "big", signed=True)

    def _random_blob(self, count: Any) -> bytes:
        # Like SQLite, return at least one byte.
        return self._random_bytes("randomblob()", min(max(int(count or 0), 1), RANDOM_BYTES_MAX))

    def _random_fraction(self) -> float:
        return (int.from_bytes(self._random_bytes("RAND()", 7), "big") >> 3) / 2**53

    def _uuid4(self) -> str:
        return uuid.UUID(bytes=self._random_bytes("UUID4()", 16), version=4).hex

    def _uuid7(self) -> str:
        """Return a version 7 UUID (RFC 9562, section 5.7) based on the pinned time and seed."""
        random_digits = self._uuid4()[13:]
        if self._now is None:
            # `uuid.uuid7()` requires Python 3.14, but so does Django's UUID7 database function.
            return str(uuid.uuid7().hex)  # type: ignore[attr-defined]
        since_epoch = dt.datetime.fromisoformat(f"{self._now}Z") - _EPOCH
        timestamp_ms = since_epoch // dt.timedelta(milliseconds=1)
        return f"{timestamp_ms:012x}7{random_digits}"

    def _random_bytes(self, expression: str, count: int) -> bytes:
        if self._random is not None:
            return self._random.read(count)
        self._check_unpinned_allowed(expression)
        return random.SystemRandom().randbytes(count)


def _insert_implicit_now(arguments: list[Any], positions: tuple[int, ...]) -> None:
    """Insert an explicit 'now' into the arguments where SQLite would default to the current time.

    SQLite does so if the time value is omitted, or if the 'subsec' modifier is given in its place.
    """
    position = positions[0]
    if len(arguments) == position:
        arguments.append(_NOW)
    elif len(arguments) > position and len(positions) == 1:
        value = arguments[position]
        if isinstance(value, str) and value.lower() in _SUBSECOND_MODIFIERS:
            arguments.insert(position, _NOW)


def _is_local_time(modifier: str) -> bool:
    return modifier.strip().lower() in _LOCAL_TIME_MODIFIERS


def _as_time_argument(argument: Any) -> Any:
    """Normalize a time function's argument as SQLite does, so that 'now' is always recognized.

    SQLite interprets a blob as text and ignores everything after the first NUL character.
    `IS_PLAIN_CONNECTION_SQL` depends on the replacement of invalid bytes.
    """
    if isinstance(argument, bytes):
        argument = argument.decode("utf-8", "replace")
    return argument.partition("\0")[0] if isinstance(argument, str) else argument


def nondeterminism_reason(sql: str, *, allow_time_zone: bool = False) -> str | None:
    """Return the reason why a statement may be nondeterministic, or None if it is deterministic.

    If `allow_time_zone` is true, the statement is allowed to depend on the machine's time zone.

    The check is purely textual and errs on the side of caution. It also rejects a column that has
    the same name as one of SQLite's diagnostic tables, and it cannot be bypassed by quoting a name.
    """
    in_time_function = [False]  # A stack with one item for each level of parentheses.
    for previous, token in pairwise(chain([NO_TOKEN], tokenize(sql))):
        reason = None
        if token.kind is TokenKind.STRING:
            if in_time_function[-1] and not allow_time_zone:
                reason = _time_modifier_reason(token)
        elif token.is_identifier:
            reason = _forbidden_table_reason(token.unquoted.lower())
        elif token.symbol == "(":
            function = _function_name(previous)
            reason = _forbidden_function_reason(function)
            in_time_function.append(_accepts_time_modifiers(function, nested=in_time_function[-1]))
        elif token.symbol == ")" and len(in_time_function) > 1:
            in_time_function.pop()
        if reason is not None:
            return reason
    return None


def _function_name(token: Token) -> str:
    """Return a token's lowercased function name, or "" if the token is not an identifier."""
    return token.unquoted.lower() if token.is_identifier else ""


def _accepts_time_modifiers(function: str, *, nested: bool) -> bool:
    """Return whether a string in the arguments of `function` could act as a time modifier.

    `nested` indicates whether the call is itself inside the arguments of a date or time function.
    """
    if function in _TIME_POSITIONS_BY_FUNCTION:
        return True
    # In the arguments of Django's SQL functions, 'UTC' is a time zone name rather than a modifier.
    return nested and not function.startswith("django_")


def _time_modifier_reason(token: Token) -> str | None:
    if _is_local_time(token.unquoted):
        return f"The modifier {token.text} depends on the machine's time zone."
    return None


def _forbidden_table_reason(name: str) -> str | None:
    if name.startswith("pragma_"):
        return f"The result of {name} is specific to each node's database."
    if name in _FORBIDDEN_TABLES:
        return _FORBIDDEN_TABLES[name].format(name=name)
    return None


def _forbidden_function_reason(name: str) -> str | None:
    if name in FORBIDDEN_FUNCTIONS:
        return FORBIDDEN_FUNCTIONS[name].format(name=f"{name}()")
    return None
