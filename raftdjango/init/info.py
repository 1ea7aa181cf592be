"""What the child processes report about a project."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Store:
    """Identifies where one kind of data is kept. Equal stores contain the same data."""

    backend: str
    """The database engine, the backend's class or the broker's URL scheme."""
    path: Path | None = None
    """The SQLite file or the upload directory, if the data is on this machine."""
    digest: str = ""
    """A digest of the server's address. The address itself may contain a password."""
    is_sqlite: bool = False

    @property
    def is_replicated(self) -> bool:
        return self.backend.startswith("raftdjango")

    def __str__(self) -> str:
        return str(self.path or self.backend)


@dataclass(frozen=True)
class ExtendedEngine:
    """What an engine adds to Django's SQLite backend."""

    attributes: tuple[str, ...]
    """The methods and other attributes that its own classes define."""
    options: tuple[str, ...]
    """The keys of `OPTIONS` that only this engine accepts."""


@dataclass(frozen=True)
class SettingsInfo:
    """The values of one settings module."""

    module: str
    path: Path
    loaded_files: frozenset[Path]
    """The source files that `manage.py` and the module have imported."""
    missing_variables: tuple[str, ...]
    """The required environment variables that were replaced with placeholders."""
    database_variables: tuple[str, ...]
    """The environment variables that the module reads and whose names refer to a database."""
    database: Store
    extended_engine: ExtendedEngine | None
    """None, unless the default database is a file that a subclass of the SQLite backend opens."""
    uploads: Store | None
    sessions: Store | None
    """The default cache, if it has the only copy of the sessions and outlives a process."""
    broker: Store | None
    features: frozenset[str]
    """The features that are in effect, including through manual settings."""
    public_uploads: tuple[str, ...]
    databases: dict[str, Store]
    """The databases by alias, without the read-only aliases."""
    followed: dict[str, str]
    """The replicated database that each read-only alias follows."""
    doubts: dict[str, str]
    """An explanation and advice for each alias that might have to follow a database."""
    missing_aliases: tuple[str, ...]
    """The aliases that the cache or the storage needs, but that are not in `DATABASES`."""
    apps: tuple[str, ...]
    base_dir: Path | None
    """The value of `BASE_DIR`, if it is a `Path`."""
    media_root: Path | None
    data_dir: Path | None
    includes: tuple[str, ...]
    """The paths that the deploy uploads even if Git ignores them."""
    has_nodes: bool
    is_container: bool
    name: str
    """The site's name."""
    port: int
    sets_atomic_requests: bool
    """Whether the default database has the key `ATOMIC_REQUESTS`, with any value."""
    uses_asgi: bool
    compression: str | None
    """How django-compressor works in production: "offline", "local" if it writes files to the
    project's directory during requests, or None if it needs no build command."""
    missing_workers: dict[str, str]
    """The command of each queue worker that production needs, by the name of its process."""

    @property
    def has_fixed_file(self) -> bool:
        """Whether the default database is the same file in every environment.

        A variable, or a host such as localhost, may mean another database on another machine.
        """
        return not (self.database_variables or self.has_nodes or self.database.path is None)

    @property
    def stores(self) -> dict[str, Store | None]:
        """Each kind of data that must not be left behind, and its location."""
        return {
            "database": self.database,
            "uploads": self.uploads,
            "sessions": self.sessions,
            "queued tasks": self.broker,
        }


@dataclass(frozen=True)
class SiteInfo:
    """What is known only after the project's apps have loaded and its database has been read."""

    has_tables: bool
    needs_adopting: bool
    pending_migrations: tuple[tuple[str, str], ...]
    """The app label and the name of each unapplied migration."""
    has_file_fields: bool
    """The names of the file fields of all models."""
    upload_prefixes: frozenset[str]
    """The fixed top directories of the file fields, each with a final slash."""
    thumbnail_prefixes: frozenset[str]
    """The top directories in which apps keep the thumbnails of all models."""
    uses_celery: bool
    sends_celery_events: bool
    uses_spatialite: bool
    """Whether the default database has SpatiaLite's tables, or would need them."""
