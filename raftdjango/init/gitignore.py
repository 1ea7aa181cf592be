"""Adds the development databases, uploads and raftnode's directory to `.gitignore`."""

from __future__ import annotations

import re
import subprocess
from typing import TYPE_CHECKING

from raftdjango.init.text import Edit

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.init.info import SettingsInfo


def edit_gitignore(root: Path, settings: SettingsInfo, uploads: Path | None) -> Edit | None:
    """Return the edit, or None if the file already has all patterns.

    `uploads` is the directory that this run imports. Its files may be private, so `git add .` must
    not add them, unless the project has chosen to track that directory.
    """
    patterns = list(_patterns(root, settings))
    if uploads and root in uploads.parents and not is_tracked(uploads):
        patterns.append(_directory_pattern(uploads.relative_to(root)))
    edit = Edit.of(root / ".gitignore")
    lines = edit.new.decode("utf-8-sig", "replace").splitlines()
    existing = {line.strip(" /") for line in lines}
    missing = [item for item in patterns if item.strip("/") not in existing]
    return edit.append(["# raftdjango's local data", *missing]) if missing else None


def is_tracked(path: Path) -> bool:
    """Return whether Git tracks a file, in which case `.gitignore` does not apply to it."""
    command = ["git", "ls-files", "--", path.name]
    try:
        result = subprocess.run(command, cwd=path.parent, capture_output=True, check=False)  # noqa: S603
    except OSError:
        return False
    return bool(result.stdout)


def _patterns(root: Path, settings: SettingsInfo) -> Iterator[str]:
    files = [
        store.path for store in settings.databases.values() if store.is_replicated and store.path
    ]
    data_dir = settings.data_dir or files[0].with_name("raft")
    if data_dir.is_relative_to(root):
        yield _directory_pattern(data_dir.relative_to(root))
    for path in files:
        if path.is_relative_to(root):
            yield from _database_patterns(path.relative_to(root))


def _directory_pattern(path: Path) -> str:
    return f"/{_escape(path.as_posix())}/"


def _database_patterns(path: Path) -> list[str]:
    """Return the patterns for a database, its journals, its lock file and its earlier files."""
    if path.suffix == ".sqlite3":
        return [f"*{_escape(path.name)}*"]
    # With a name such as "db", the short pattern would also match source files.
    name = _escape(path.as_posix())
    lock = _escape(path.with_name(f".{path.name}.lock").as_posix())
    suffixes = ["", "-wal", "-shm", ".before*", "*.set-aside-*"]
    return [*(f"/{name}{suffix}" for suffix in suffixes), f"/{lock}"]


def _escape(name: str) -> str:
    return re.sub(r"[*?\[\\]", r"\\\g<0>", name)
