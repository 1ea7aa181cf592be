"""Copies the parameters of statements, so that a replay can use their original values."""

from __future__ import annotations

import os
import pickle
import weakref
from collections.abc import Mapping
from itertools import chain
from typing import TYPE_CHECKING, Any

from raftdjango.formats.sql.tokenizer import TokenKind, tokenize
from raftdjango.formats.sql.values import STORAGE_TYPES, adapt_row, size_of
from raftdjango.utils.files.temporary import RawTemporaryFile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

VALUE_BYTES = 32
"""Approximate memory usage of one parameter, excluding the contents of a string or blob."""
IN_MEMORY_BYTES_MAX = 32 * 1024 * 1024
"""Size above which the parameters of an `executemany()` call are spilled to a temporary file."""
_GROUP_LENGTH = 32
_PLAIN_SEQUENCES = frozenset({list, tuple})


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
    batch: list[Any] = []
    batch_bytes = 0
    for copies, size in _copy_in_groups(param_sets):
        batch += copies
        batch_bytes += size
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


def _copy_in_groups(param_sets: Iterable[Any]) -> Iterator[tuple[Iterable[Any], int]]:
    """Yield copies of a few parameter sets at a time, and their approximate memory usage."""
    # An iterator could modify a parameter set as soon as it is asked for the next.
    groups = chunks_of(param_sets, _GROUP_LENGTH) if type(param_sets) is list else zip(param_sets)
    for group in groups:
        if _PLAIN_SEQUENCES.issuperset(map(type, group)):
            values = tuple(chain.from_iterable(group))
            if STORAGE_TYPES.issuperset(map(type, values)):
                yield map(tuple, group), estimate_memory(values) + 2 * VALUE_BYTES * len(group)
                continue
        copies = list(map(copy_params, group))
        yield copies, sum(map(estimate_memory, copies))


def chunks_of(param_sets: list[Any] | SpillBuffer, length_max: int) -> Iterator[list[Any]]:
    """Split a result of `copy_param_sets()` into lists, each of which fits in memory."""
    for batch in param_sets.batches() if isinstance(param_sets, SpillBuffer) else [param_sets]:
        for start in range(0, len(batch), length_max):
            yield batch[start : start + length_max]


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
        return chain.from_iterable(self.batches())

    def batches(self) -> Iterator[list[Any]]:
        """Yield the items in the batches in which they were added."""
        for batch in self._batches:
            if isinstance(batch, range):
                self._file.seek(batch.start)
                # Unpickling is safe: the file has no name, so no other process can write to it.
                yield pickle.loads(self._file.read(len(batch)))  # noqa: S301
            else:
                yield batch
