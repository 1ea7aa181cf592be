"""Edits `.gitignore`, so that a commit has the files that `init` generates but no local data.

Exceptions are added only for files that cannot contain secrets. Each exception goes into the
nearest `.gitignore`, which takes precedence over those of parent directories and the global rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.init.local_data import COMMENT
from raftdjango.init.text import Edit

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from raftdjango.init.local_data import LocalData
    from raftdjango.init.repository import Repository

FILE_NAME = ".gitignore"


class GitignoreEditor:
    """Builds the edits in memory."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._patterns: dict[Path, list[str]] = {}
        self._exceptions: dict[Path, list[str]] = {}

    def ignore(self, data: LocalData, project_root: Path) -> None:
        root = self._repository.root
        # The data may be outside the directory of manage.py, but still in the repository.
        if len(data.patterns(project_root)) == len(data.patterns(root)):
            root = project_root
        existing = {line.rstrip(" ").strip("/") for line in Edit.of(root / FILE_NAME).lines()}
        if missing := [item for item in data.patterns(root) if item.strip("/") not in existing]:
            self._patterns[root] = missing

    def keep_files(self, paths: Iterable[Path]) -> None:
        """Add exceptions for files whose directories are not ignored."""
        for path in self._repository.ignored(paths):
            self._exceptions.setdefault(path.parent, []).append(f"!/{path.name}")

    def keep_wheels(self, paths: Iterable[Path]) -> list[Path]:
        """Add exceptions for all versions of the wheels. Return the wheels that stay ignored."""
        remaining = []
        for path in self._repository.ignored(paths):
            vendor = path.parent
            if (vendor / FILE_NAME).exists():
                # Its rules could override the exception, or expose files that are now ignored.
                remaining.append(path)
                continue
            lines = self._exceptions.setdefault(vendor.parent, [])
            if self._repository.ignores_directory(vendor):
                # Git does not look for exceptions inside an ignored directory.
                lines += [f"!/{vendor.name}/", f"/{vendor.name}/*"]
            lines.append(f"!/{vendor.name}/{path.name.partition('-')[0]}-*.whl")
        return remaining

    def finish(self) -> list[Edit]:
        edits = []
        for directory in sorted({*self._patterns, *self._exceptions}):
            edit = Edit.of(directory / FILE_NAME)
            edit.lines()  # This rejects a file that Git cannot read.
            if edit.old is None:
                self.keep_files([edit.path])
            if patterns := self._patterns.get(directory):
                edit = edit.append([COMMENT, *patterns])
            if exceptions := self._exceptions.get(directory):
                comment = "# Files that raftdjango needs in every checkout"
                edit = edit.append([comment, *dict.fromkeys(exceptions)])
            edits.append(edit)
        return edits
