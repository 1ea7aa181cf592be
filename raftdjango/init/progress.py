"""Records the decisions that a later run cannot infer from the state of the project."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from pathlib import Path

FILE_NAME = ".raftdjango-init"


@dataclass(frozen=True)
class Progress:
    """The record of an unfinished run. A run that succeeds deletes its record."""

    copy: str | None = None
    """The path of a database copy that no settings use yet, and that may therefore be replaced."""
    owns_uploads: bool = False
    """Whether the database for uploads contains nothing but copies that `init` has made."""
    migrates_project: bool = False
    """Whether the user has agreed to apply the project's own migrations."""

    @classmethod
    def read(cls, root: Path) -> Progress:
        path = root / FILE_NAME
        return cls(**json.loads(path.read_bytes())) if path.exists() else cls()

    def write(self, root: Path) -> None:
        """Store the record, or delete the file if there is nothing to record."""
        if self == Progress():
            durable.remove(root / FILE_NAME)
        else:
            durable.write_atomically(root / FILE_NAME, json.dumps(asdict(self)))
