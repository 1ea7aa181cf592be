"""Lists the development data that must stay out of commits and container images."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.init.repository import is_tracked

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.init.info import SettingsInfo

COMMENT = "# raftdjango's local data"


@dataclass(frozen=True)
class LocalData:
    databases: list[Path]
    directories: list[Path]

    @classmethod
    def of(cls, settings: SettingsInfo, uploads: Path | None) -> LocalData:
        """Return the databases, the raftnode's directory and the directory of imported uploads.

        The uploads may be private, so they are included unless the project tracks their directory.
        """
        stores = settings.databases.values()
        databases = [store.path for store in stores if store.is_replicated and store.path]
        directories = [settings.data_dir or databases[0].with_name("raft")]
        if uploads and not is_tracked(uploads):
            directories.append(uploads)
        return cls(databases, directories)

    def patterns(self, root: Path) -> list[str]:
        """Return Git's patterns for the data below `root`."""
        patterns = [
            f"/{escape(path.relative_to(root).as_posix())}/"
            for path in self.directories
            if root in path.parents
        ]
        for path in self.databases:
            if root in path.parents:
                patterns += _database_patterns(path.relative_to(root))
        return patterns


def _database_patterns(path: Path) -> list[str]:
    """Return the patterns for a database, its journals, its lock file and its earlier files."""
    if path.suffix == ".sqlite3":
        return [f"*{escape(path.name)}*"]
    # With a name such as "db", the short pattern would also match source files.
    name = escape(path.as_posix())
    lock = escape(path.with_name(f".{path.name}.lock").as_posix())
    suffixes = ["", "-wal", "-shm", ".before*", "*.set-aside-*"]
    return [*(f"/{name}{suffix}" for suffix in suffixes), f"/{lock}"]


def escape(name: str) -> str:
    return re.sub(r"[*?\[\\]", r"\\\g<0>", name)
