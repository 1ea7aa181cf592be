"""Copies the parameters of a statement, since a replay needs them again as they were."""

from __future__ import annotations

import os
import pickle
import tempfile
import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftdjango.sql.tokenizer import TokenKind, tokenize
from raftdjango.sql.values import STORAGE_TYPES, adapt_row, size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

VALUE_BYTES = 32
"""About so much memory is needed for a parameter, besides the content of a text or blob."""
IN_MEMORY_BYTES_MAX = 32 * 1024 * 1024
"""The parameters of a larger `executemany()` wait in a temporary file."""


def frozen(params: Any) -> Any:
    """Copy the parameters of one execution, since the project may change its objects."""
    if isinstance(params, dict):
        return dict(zip(params, frozen(tuple(params.values())), strict=True))
    if isinstance(params, (list, tuple)):
        if STORAGE_TYPES.issuperset(map(type, params)):
            return tuple(params)
        return adapt_row(params)
    return params


def positional(sql: str, params: Any, convert: Callable[..., str]) -> tuple[str, tuple[Any, ...]]:
    """Return an executed statement as an entry carries it: with `?`, and a row of values.

    `convert` is the cursor's `convert_query`.
    """
    if params is None:
        return sql, ()
    if not isinstance(params, Mapping):
        return convert(sql), adapt_row(params)
    sql, parts, values, end = convert(sql, param_names=list(params)), [], [], 0
    for token in tokenize(sql):
        if token.kind is TokenKind.PARAMETER:
            parts.append(sql[end : token.start])
            values.append(params[token.text[1:]])
            end = token.end
    return "?".join([*parts, sql[end:]]), adapt_row(values)


def memory_of(params: Any) -> int:
    """Estimate how many bytes of memory the result of `frozen()` takes."""
    values = tuple(params.values()) if type(params) is dict else params
    return size_of(values) + VALUE_BYTES * (len(values) + 2) if type(values) is tuple else 0


def frozen_sets(sets: Iterable[Any]) -> Iterable[Any]:
    """Read all parameters of an `executemany()`. The result can be iterated again and again."""
    spilled, some, size = None, [], 0
    for params in map(frozen, sets):
        some.append(params)
        if (size := size + memory_of(params)) > IN_MEMORY_BYTES_MAX:
            spilled = spilled or Spilled([])
            spilled.extend(some)
            some, size = [], 0
    if spilled is not None:
        spilled.extend(some)
    return spilled or some


class Spilled:
    """Sets of parameters, or rows, which are in a temporary file as far as that is possible."""

    def __init__(self, first: list[Any]) -> None:
        """The first items stay in memory."""
        self._file: Any = None
        self._batches: list[list[Any] | range] = [first]
        """Each batch itself, or where it is in the file."""

    def extend(self, some: list[Any]) -> None:
        """Append items. They stay in memory if there is no room, or if they cannot be pickled."""
        try:
            data = pickle.dumps(some)
            if self._file is None:
                # Without a buffer, a forked child has nothing to write when it closes the file.
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            start = self._file.seek(0, os.SEEK_END)
            is_stored = self._file.write(data) == len(data)
        except (OSError, pickle.PicklingError, TypeError, AttributeError):
            is_stored = False
        self._batches.append(range(start, start + len(data)) if is_stored else some)

    def __iter__(self) -> Iterator[Any]:
        for batch in self._batches:
            if isinstance(batch, range):
                self._file.seek(batch.start)
                # Unpickling is safe: the file has no name, so no other process can write to it.
                yield from pickle.loads(self._file.read(len(batch)))  # noqa: S301
            else:
                yield from batch
