"""What the operator asked `raftctl restore` to do. Nothing modifies a request once it is parsed."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Source:
    """Where the data comes from: either a backup file, or a point in time in the archive."""

    file: str | None = None
    """The backup. For a command that covers all databases, the directory of their backups."""
    storage: str | None = None
    """The alias in `STORAGES` that holds `file`, or None if the file is on this machine."""
    as_of: str | None = None
    """The text of `--as-of`: a time, a log index or "latest"."""
    archive: str | None = None
    """The location of the archive, or None for the `ARCHIVE` setting."""
    timeline: str = ""
    """The name given with `--timeline`, or its first characters."""


@dataclass(frozen=True, kw_only=True)
class RestoreRequest:
    """The options of one `raftctl restore`. The subcommand has checked that they are compatible."""

    source: Source
    alias: str
    """The database to restore. It is ignored if `all_databases` is set."""
    all_databases: bool = False
    missing_rows: tuple[str, ...] = ()
    """The tables or models whose deleted rows come back. If empty, whole databases are replaced."""
    skip_conflicts: bool = False
    trust_migrations: bool = False
    hold_tasks: bool = False
    timeout_s: float
    """How long to wait for this machine's raftnode."""
