"""Persists the indexes of the entries that this node must not apply, even after a restart."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.node.errors import LogLost
from raftdjango.utils.files.durable import write_atomically

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class Promise:
    """A promise not to apply an entry unless the log passes `until_ms` without a `Reject`.

    The field names are stored on disk and must not be changed.
    """

    index: int
    until_ms: int
    """The cluster time at which the promise expires."""
    reason: str
    """The error message for the entry's apply result if the entry is rejected."""
    lost: tuple[str, ...] = ()
    """The members that an operator has declared lost. Their promises are not required."""
    restarted: tuple[str, ...] = ()
    """The restarted members that are allowed to make the promise, even though they may have
    applied the entry before restarting."""


class RejectionRecord:
    """The file that stores a group's undecided promises and rejected entries on this node."""

    def __init__(self, group_dir: Path, *, first_index: int, applied_index: int) -> None:
        """Load the file, ignoring entries that precede the log's `first_index`."""
        self._path = group_dir / layout.REJECTIONS
        self._applied_index = applied_index
        self._promise_by_index: dict[int, Promise] = {}
        """The undecided promises, keyed by index. A promise is kept even if a snapshot covers its
        entry, because the node would have to apply the entry again if it lost its database."""
        self.rejected: dict[int, str] = {}
        """The reason for each rejection, keyed by the index of the rejected entry."""
        try:
            self._load(first_index)
        except FileNotFoundError:
            pass
        except (ValueError, LookupError, TypeError) as error:
            raise LogLost(f"The file {self._path} cannot be read ({error}).", group_dir) from error

    @property
    def promise(self) -> Promise | None:
        """The first undecided promise for an entry that has not been applied, or None."""
        unapplied_indexes = [
            index for index in self._promise_by_index if index > self._applied_index
        ]
        return self._promise_by_index[min(unapplied_indexes)] if unapplied_indexes else None

    def save_promise(self, promise: Promise) -> None:
        """Store a promise durably. Raise `OSError` if the file cannot be written."""
        self._save(self._promise_by_index | {promise.index: promise}, self.rejected)

    def end_promise(self, index: int, reason: str | None) -> None:
        """Store the decision about an entry durably. The entry is rejected if `reason` is given."""
        promises = self._promise_by_index.copy()
        promises.pop(index, None)
        rejected = self.rejected if reason is None else self.rejected | {index: reason}
        self._save(promises, rejected)

    def _load(self, first_index: int) -> None:
        stored = json.loads(self._path.read_bytes())
        self.rejected = {
            index: reason for index, reason in stored["rejected"] if index >= first_index
        }
        for fields in stored["promises"]:
            if fields["index"] >= first_index:
                fields["lost"] = tuple(fields["lost"])
                fields["restarted"] = tuple(fields["restarted"])
                self._promise_by_index[fields["index"]] = Promise(**fields)

    def _save(self, promises: dict[int, Promise], rejected: dict[int, str]) -> None:
        content = {
            "promises": [asdict(promise) for promise in promises.values()],
            "rejected": list(rejected.items()),
        }
        write_atomically(self._path, json.dumps(content))
        self._promise_by_index = promises
        self.rejected = rejected
