"""Keeps on disk which entries this node must not execute, so that it remembers after a restart."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.fileio.durable import write_atomically
from raftdjango.node.errors import LogLost

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class Promise:
    """A promise to apply an entry only if the log passes `until_ms` without a `Reject` for it."""

    index: int
    until_ms: int
    """A cluster time."""
    reason: str
    """The message for the entry's verdict."""
    lost: tuple[str, ...] = ()
    """The members whose promise is not needed, because an operator has declared them lost."""
    restarted: tuple[str, ...] = ()
    """The members that promise although an earlier run of theirs may have applied the entry."""


class RejectionRecord:
    """This node's open promise and the rejected entries of one group."""

    def __init__(self, group_dir: Path, *, first_index: int, applied_index: int) -> None:
        """Read the file, and forget entries before the log's `first_index`."""
        self._path = group_dir / layout.REJECTIONS
        self._applied_index = applied_index
        self._promises: dict[int, Promise] = {}
        """The undecided promises by index. One that a snapshot has passed is kept too, since the
        node would meet its entry again if it lost the database.
        """
        self.rejected: dict[int, str] = {}
        """The reason of each rejected entry, by its index."""
        try:
            stored = json.loads(self._path.read_bytes())
            self.rejected = {at: reason for at, reason in stored["rejected"] if at >= first_index}
            for promise in stored["promises"]:
                if promise["index"] >= first_index:
                    members = {name: tuple(promise[name]) for name in ("lost", "restarted")}
                    self._promises[promise["index"]] = Promise(**promise | members)
        except FileNotFoundError:
            pass
        except (ValueError, LookupError, TypeError) as error:
            raise LogLost(f"its file {self._path} cannot be read ({error})", group_dir) from error

    @property
    def promise(self) -> Promise | None:
        """The first undecided promise for an entry that the database does not show."""
        ahead = [index for index in self._promises if index > self._applied_index]
        return self._promises[min(ahead)] if ahead else None

    def save_promise(self, promise: Promise) -> None:
        """Make a promise durable, or raise `OSError`."""
        self._save(self._promises | {promise.index: promise}, self.rejected)

    def end_promise(self, index: int, reason: str | None) -> None:
        """Durably note the decision on an entry. It is rejected if there is a `reason`."""
        promises = {at: each for at, each in self._promises.items() if at != index}
        self._save(promises, self.rejected if reason is None else self.rejected | {index: reason})

    def _save(self, promises: dict[int, Promise], rejected: dict[int, str]) -> None:
        content = {"promises": [*map(asdict, promises.values())], "rejected": [*rejected.items()]}
        write_atomically(self._path, json.dumps(content))
        self._promises, self.rejected = promises, rejected
