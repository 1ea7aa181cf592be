"""Copies the parameters of statements, so that a replay can use their original values."""

from __future__ import annotations

import os
import pickle
import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftdjango.fileio.temporary import RawTemporaryFile
from raftdjango.sql.tokenizer import TokenKind, tokenize
from raftdjango.sql.values import STORAGE_TYPES, adapt_row, size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

VALUE_BYTES = 32
"""Approximate memory usage of one parameter, excluding the contents of a string or blob."""
IN_MEMORY_BYTES_MAX = 32 * 1024 * 1024
"""Size above which the parameters of an `executemany()` call are spilled to a temporary file."""


def copy_params(params: Any) -> Any:
    """Copy one set of parameters, because the application may modify the objects later."""
    if isinstance(params, dict):
        return dict(zip(params, copy_params(tuple(params.values())), strict=True))
    if isinstance(params, (list, tuple)):
        if STORAGE_TYPES.issuperset(map(type, params)):
            return tuple(params)
        return adapt_row(params)
    return params


def to_positional(
    sql: str, params: Any, convert: Callable[..., str]
) -> tuple[str, tuple[Any, ...]]:
    """Convert a statement to the form used in entries: `?` placeholders and a tuple of values.

    `convert` is the cursor's `convert_query` method.
    """
    if params is None:
        return sql, ()
    if not isinstance(params, Mapping):
        return convert(sql), adapt_row(params)
    sql = convert(sql, param_names=list(params))
    fragments = []
    values = []
    offset = 0
    for token in tokenize(sql):
        if token.kind is TokenKind.PARAMETER:
            fragments.append(sql[offset : token.start])
            values.append(params[token.text[1:]])
            offset = token.end
    fragments.append(sql[offset:])
    return "?".join(fragments), adapt_row(values)


def estimate_memory(params: Any) -> int:
    """Estimate the memory usage, in bytes, of a value returned by `copy_params()`."""
    values = tuple(params.values()) if type(params) is dict else params
    if type(values) is not tuple:
        return 0
    return size_of(values) + VALUE_BYTES * (len(values) + 2)


def copy_param_sets(param_sets: Iterable[Any]) -> Iterable[Any]:
    """Copy all parameters of an `executemany()` call into an iterable that can be reused."""
    buffer = None
    batch = []
    batch_bytes = 0
    for params in map(copy_params, param_sets):
        batch.append(params)
        batch_bytes += estimate_memory(params)
        if batch_bytes > IN_MEMORY_BYTES_MAX:
            if buffer is None:
                buffer = SpillBuffer([])
            buffer.extend(batch)
            batch = []
            batch_bytes = 0
    if buffer is None:
        return batch
    buffer.extend(batch)
    return buffer


class SpillBuffer:
    """A sequence of rows or parameter sets that is stored in a temporary file where possible."""

    def __init__(self, first_batch: list[Any]) -> None:
        """The items in `first_batch` are always kept in memory."""
        self._file: Any = None
        self._batches: list[list[Any] | range] = [first_batch]
        """For each batch, either its items or its byte range in the file."""

    def extend(self, batch: list[Any]) -> int:
        """Append items, and return their size in the file.

        If they cannot be pickled or written to disk, keep them in memory and return 0.
        """
        try:
            data = pickle.dumps(batch)
            if self._file is None:
                # The file is unbuffered, so closing it in a forked child writes nothing.
                self._file = RawTemporaryFile()
                weakref.finalize(self, self._file.close)
            start = self._file.seek(0, os.SEEK_END)
            is_stored = self._file.write(data) == len(data)
        except (OSError, pickle.PicklingError, TypeError, AttributeError):
            is_stored = False
        self._batches.append(range(start, start + len(data)) if is_stored else batch)
        return len(data) if is_stored else 0

    def __iter__(self) -> Iterator[Any]:
        for batch in self._batches:
            if isinstance(batch, range):
                self._file.seek(batch.start)
                # Unpickling is safe: the file has no name, so no other process can write to it.
                yield from pickle.loads(self._file.read(len(batch)))  # noqa: S301
            else:
                yield from batch
