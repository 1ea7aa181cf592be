"""Keeps on disk which entries this node must not execute, so that it remembers after a restart."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftdjango.node.data_dir import sync_folder
from raftdjango.node.errors import StartRefused

if TYPE_CHECKING:
    from pathlib import Path

FILE_NAME = "rejected.json"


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
        self._path = group_dir / FILE_NAME
        self.promise: Promise | None = None
        self.rejected: dict[int, str] = {}
        """The reason of each rejected entry, by its index."""
        try:
            stored = json.loads(self._path.read_bytes())
            self.rejected = {at: reason for at, reason in stored["rejected"] if at >= first_index}
            if (promise := stored["promise"]) and promise["index"] > applied_index:
                members = {name: tuple(promise[name]) for name in ("lost", "restarted")}
                self.promise = Promise(**promise | members)
        except FileNotFoundError:
            pass
        except (ValueError, LookupError, TypeError) as error:
            raise StartRefused(
                f"{self._path} is damaged ({error}). Replace this machine: manage.py raftctl "
                "replace."
            ) from error

    def save_promise(self, promise: Promise) -> None:
        """Make a promise durable, or raise `OSError`."""
        self._save(promise, self.rejected)

    def end_promise(self, index: int, reason: str | None) -> None:
        """Durably note the decision on an entry. It is rejected if there is a `reason`."""
        self._save(None, self.rejected if reason is None else self.rejected | {index: reason})

    def _save(self, promise: Promise | None, rejected: dict[int, str]) -> None:
        temporary = self._path.with_suffix(".new")
        with temporary.open("w", encoding="utf-8") as file:
            json.dump(
                {"promise": promise and asdict(promise), "rejected": [*rejected.items()]}, file
            )
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(self._path)
        sync_folder(self._path.parent)
        self.promise, self.rejected = promise, rejected
