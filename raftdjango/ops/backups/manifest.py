"""A backup is one new directory, with a file for each database and a manifest.

The manifest is written last, after every file has been verified. It is a small file, which every
supported storage saves atomically, so no storage has to rename anything. Nothing in the directory
changes afterward. A daily backup without a manifest is unfinished, and is ignored.

A backup's name has the form `TIME-WRITER-CLUSTER`, and `WRITER-CLUSTER` is its *series*. A daily
backup's directory has that name. Release 0.9 does not know the writer "daily", so it never deletes
these directories. See `older_layouts.py` for the backups of releases up to 0.9.
"""

from __future__ import annotations

import json
import posixpath
import re
import sqlite3
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from io import BytesIO
from typing import TYPE_CHECKING, Literal

from raftdjango.backends.node_client.local_database import connect_read_only, local_state
from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.archive.reader import main_group
from raftdjango.formats.system_tables.schema import project_tables_and_views
from raftdjango.formats.system_tables.transient import existing_transient_tables
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.storage import upload
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.locations import DirectoryLocation, FileMissing, LocationError
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.transfer import digest_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping
    from pathlib import Path

    from raftdjango.utils.files.locations import StorageLocation
    from raftdjango.utils.files.progress import ProgressCallback

    BackupLocation = DirectoryLocation | StorageLocation
    Write = Callable[[str, Path], int]
    """Writes a database's verified backup to a path, and returns the time of its data in ms."""
    Step = Callable[[str], ProgressCallback]

MANIFEST = "manifest.json"
FORMAT = 1
SUFFIX = ".sqlite3"
UNVERIFIED_SUFFIX = ".unverified"
DAILY = "daily"
TIME_FORMAT = "%Y%m%dT%H%M%S%f"
CLUSTER_ID_DIGITS = 8
_NAME = re.compile(
    rf"[0-9]{{8}}T[0-9]{{12}}"
    rf"(?:-((?:daily|manual|cluster|task|single)-[0-9a-f]{{{CLUSTER_ID_DIGITS}}}))?"
)
_TIME = re.compile(r"([0-9]{8})T([0-9]{1,2}(?:[:._-]?[0-9]{2}){0,2}[0-9]{0,6})")
_DATABASE_ERRORS = (
    OperationAborted,
    ArchiveError,
    ReplicationError,
    LocationError,
    OSError,
    sqlite3.Error,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class BackupFile:
    """The backup of one database."""

    alias: str
    name: str
    """The path within the directory that was listed."""
    time_ms: int
    is_time_known: bool = True
    """False if `time_ms` is only a modification time, which advances when a file is copied."""
    cluster: str
    """The first digits of the cluster's id, or "" if they are not known."""
    sha256: str = ""
    is_described: bool = True
    """Whether the file's writer has verified it and recorded `migrations`."""
    migrations: list[str] | None = None
    """The result of `migration_times()` for this file."""

    def check(self, path: Path) -> None:
        """Raise `OperationAborted` unless a local copy of the file matches the manifest."""
        try:
            is_intact = not self.sha256 or digest_of(path, no_progress).hex() == self.sha256
        except OSError as error:
            raise OperationAborted(f"{path} cannot be read: {error.strerror}.") from error
        if not is_intact:
            raise OperationAborted(
                f"{self.name} does not match its checksum in {MANIFEST}, so it is corrupt or has "
                "been replaced. Use another backup. If you have edited the file on purpose, copy "
                f"the backup's {SUFFIX} files to a new directory, and use that directory."
            )


@dataclass(frozen=True, kw_only=True, eq=False)
class Backup:
    """One backup of the whole site, with those of its files that exist."""

    name: str
    time_ms: int
    is_time_known: bool = True
    directory: str
    """The subdirectory of the directory that was listed, or "" for that directory itself."""
    files: Mapping[str, BackupFile]
    databases: Collection[str] | None
    """The databases that the backup was meant to contain, or None if that is not recorded."""
    has_manifest: bool = True
    is_in_place: bool
    """Whether the files have the paths that `autobackup` gave them. Only such a backup expires."""
    outdated: Collection[str] = ()
    """The databases whose uploads or shard keys are older than the rows that refer to them."""

    @property
    def cluster(self) -> str:
        """The first digits of the cluster's id, or "" if they are not known."""
        return cluster_of(self.name)

    def missing(self, aliases: Iterable[str]) -> list[str]:
        """Return those of the databases for which this backup has no usable file."""
        return [alias for alias in aliases if alias not in self.files or alias in self.outdated]


class BackupIncomplete(OperationAborted):
    """Raised when a backup has been saved without some of its databases."""

    def __init__(self, message: str, backup: Backup) -> None:
        super().__init__(message)
        self.backup = backup


# -- Names ----------------------------------------------------------------------------------------


def now_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def local_cluster_id() -> bytes | None:
    """Return the cluster id of this machine's main database, or None if it cannot be read."""
    aliases = {group_of(alias): alias for alias in replicated_aliases()}
    state = local_state(database_path(aliases[main_group(aliases)]))
    return state.cluster_id if state and state.cluster_id else None


def short_id(cluster_id: bytes) -> str:
    """Return the digits of a cluster's id that the names of its backups contain."""
    return cluster_id.hex()[:CLUSTER_ID_DIGITS]


def new_name(writer: Literal["daily", "manual"], cluster_id: bytes | None) -> str:
    """Return the name of a backup that starts now."""
    now = datetime.fromtimestamp(time.time_ns() / 1e9, UTC)
    return f"{now:{TIME_FORMAT}}-{writer}-{short_id(cluster_id or bytes(CLUSTER_ID_DIGITS))}"


def series_of(name: str) -> str | None:
    """Return the series in a backup's name.

    Return "" if the name is only a time, as up to release 0.5. Return None for a name that an
    operator has chosen, such as `TIME-before-upgrade`.
    """
    match = _NAME.fullmatch(name)
    return None if match is None else match[1] or ""


def writer_of(name: str) -> str:
    """Return the writer in a backup's name, or "" if the name has none."""
    return (series_of(name) or "").partition("-")[0]


def cluster_of(name: str) -> str:
    """Return the digits of the cluster id in a backup's name, or "" if the name has none."""
    return (series_of(name) or "").partition("-")[2]


def is_daily(name: str) -> bool:
    """Return whether any release gives such a name to its daily backups."""
    return series_of(name) is not None and writer_of(name) not in {"manual", "single"}


def time_of(name: str, zone: tzinfo | None = UTC) -> int:
    """Return the time at the start of a name, in milliseconds. Raise `ValueError` if it has none.

    An operator's script may have written the time of day with separators or with fewer digits.
    """
    match = _TIME.match(name)
    if match is None:
        raise ValueError(name)
    digits = "".join(filter(str.isdigit, match[2])).ljust(12, "0")
    parsed = datetime.strptime(f"{match[1]}T{digits}", TIME_FORMAT).replace(tzinfo=zone)
    return round(parsed.timestamp() * 1000)


# -- Sites that have started again without their data ---------------------------------------------


def migration_times(file: Path) -> list[str] | None:
    """Return when the first and the last migration were applied.

    The list is empty if there are no migrations. Return None if there are no tables for site data.
    """
    with closing(connect_read_only(file)) as backup:
        tables = set(project_tables_and_views(backup)).difference(existing_transient_tables(backup))
        if "django_migrations" not in tables:
            return [] if tables else None
        row = backup.execute("SELECT min(applied), max(applied) FROM django_migrations").fetchone()
        return [str(applied) for applied in row if applied is not None]


def was_created_after(later_times: list[str] | None, earlier_times: list[str] | None) -> bool:
    """Return whether one backup's database was created after another's was last migrated.

    A restore preserves the times of the migrations, whereas a new database gets later times. The
    cluster id cannot show this, because it stays the same if a secondary database is created again.
    """
    if later_times is None:
        return earlier_times is not None
    if not later_times or not earlier_times:
        return False
    return min(later_times) > max(earlier_times)


# -- Writing --------------------------------------------------------------------------------------


def save_backup(
    location: BackupLocation,
    directory: str,
    aliases: Iterable[str],
    write: Write,
    *,
    name: str,
    step: Step = lambda _: no_progress,
) -> Backup:
    """Back up the databases, in the given order, to a directory that has no backup yet.

    If some databases fail, the others are still worth having. The manifest then shows which are
    missing, and this function raises `BackupIncomplete`.
    """
    _prepare_directory(location, directory)
    databases = []
    files = {}
    failures = []
    for alias in aliases:
        databases.append(alias)
        path = posixpath.join(directory, alias + SUFFIX)
        try:
            files[alias] = _save_file(location, path, alias, write, step)
        except _DATABASE_ERRORS as error:
            failures.append(f"Database {alias} was not backed up: {error}")
    if not files:
        raise OperationAborted("\n".join(failures))
    content = {"format": FORMAT, "name": name, "databases": databases, "files": files}
    try:
        backup = _save_manifest(location, directory, json.dumps(content, indent=2).encode())
    except LocationError as error:
        failures.append(f"The backup is unfinished, because it has no manifest. {error}")
        raise OperationAborted("\n".join(failures)) from error
    if failures:
        raise BackupIncomplete("\n".join(failures), backup)
    return backup


def _prepare_directory(location: BackupLocation, directory: str) -> None:
    path = posixpath.join(directory, MANIFEST)
    try:
        if location.exists(path):
            raise OperationAborted(
                f"There is already a backup, {path}, in {location.label}. Choose a new directory."
            )
        if isinstance(location, DirectoryLocation):
            durable.make_directory(location.root / directory)
    except (LocationError, OSError) as error:
        raise OperationAborted(f"The backup's directory could not be created: {error}") from error


def _save_file(
    location: BackupLocation, name: str, alias: str, write: Write, step: Step
) -> dict[str, object]:
    """Save and verify a database's file, and return its entry in the manifest."""

    def write_and_describe(path: Path) -> dict[str, object]:
        return {
            "time_ms": write(alias, path),
            "sha256": digest_of(path, no_progress).hex(),
            "migrations": migration_times(path),
        }

    if isinstance(location, DirectoryLocation):
        target = location.root / name
        # Release 0.9 does not read the manifest, so even it must not find an unverified file.
        with durable.replacing(target, target.with_name(target.name + UNVERIFIED_SUFFIX)) as path:
            return write_and_describe(path)
    with scratch_directory() as scratch:
        path = scratch / (alias + SUFFIX)
        entry = write_and_describe(path)
        upload(location, name, path, step("Uploading"), step("Verifying"))
        return entry


def _save_manifest(location: BackupLocation, directory: str, content: bytes) -> Backup:
    backup = _decode(content, directory)
    for file in backup.files.values():
        # A machine whose clock is far ahead may have taken the directory for an abandoned one.
        if not location.exists(file.name):
            raise LocationError(f"{file.name} was deleted while the backup was being made.")
    path = posixpath.join(directory, MANIFEST)
    location.save(path, BytesIO(content + b"\n"))
    stored = BytesIO()
    location.read(path, stored)
    if stored.getvalue() != content + b"\n":
        location.delete(path)
        raise LocationError(f"{path} does not have the content that was written.")
    return backup


# -- Reading and deleting -------------------------------------------------------------------------


def read_manifest(location: BackupLocation, root: str, directory: str) -> Backup | None:
    """Return what the manifest in a subdirectory of `root` says, or None if it has none.

    A manifest that is corrupt, or that a later release has written, gives a backup without files.
    A restore then stops at that backup, instead of silently choosing an older one.
    """
    content = BytesIO()
    try:
        location.read(posixpath.join(root, directory, MANIFEST), content)
    except FileMissing:
        return None
    except LocationError:
        # One directory of another user must not make all backups unusable.
        if not isinstance(location, DirectoryLocation):
            raise
    try:
        return _decode(content.getvalue(), directory)
    except (ValueError, KeyError, TypeError, AttributeError):
        # Elsewhere, a file with this name may belong to another program.
        return _unreadable(directory) if writer_of(directory) == DAILY else None


def _unreadable(directory: str) -> Backup:
    return Backup(
        name=directory,
        time_ms=time_of(directory),
        directory=directory,
        files={},
        databases=None,
        is_in_place=False,
    )


def _decode(content: bytes, directory: str) -> Backup:
    values = json.loads(content)
    if values["format"] != FORMAT:
        raise ValueError("The manifest has an unknown format.")
    name = str(values["name"])
    files = {
        alias: BackupFile(
            alias=alias,
            name=posixpath.join(directory, posixpath.basename(alias + SUFFIX)),
            time_ms=int(entry["time_ms"]),
            cluster=cluster_of(name),
            sha256=str(entry["sha256"]),
            migrations=entry["migrations"],
        )
        for alias, entry in values["files"].items()
    }
    return Backup(
        name=name,
        time_ms=min(file.time_ms for file in files.values()),
        directory=directory,
        files=files,
        databases=list(values["databases"]),
        is_in_place=directory == name and writer_of(name) == DAILY,
    )


def find_unfinished(location: BackupLocation, clusters: Collection[str]) -> list[str]:
    """Return the directories of these clusters' daily backups that have no manifest."""
    return [
        name
        for name in location.list("")[0]
        if writer_of(name) == DAILY
        and cluster_of(name) in clusters
        and read_manifest(location, "", name) is None
    ]


def delete_directory(location: BackupLocation, directory: str, aliases: Iterable[str]) -> None:
    """Delete a daily backup or its remains, but no file that an operator has put beside it.

    The manifest goes first, so that an interrupted deletion leaves an unfinished backup.
    """
    _, names = location.list(directory)
    databases = "|".join(re.escape(alias + SUFFIX) for alias in aliases)
    temporary = rf"[0-9a-f]{{32}}\.part|.+{re.escape(SUFFIX + UNVERIFIED_SUFFIX)}.*"
    own_names = [name for name in names if re.fullmatch(f"{databases}|{temporary}", name)]
    if location.exists(posixpath.join(directory, MANIFEST)):
        own_names.insert(0, MANIFEST)
    for name in own_names:
        location.delete(posixpath.join(directory, name))
    if isinstance(location, DirectoryLocation):
        with suppress(OSError):
            unsynced.remove_empty_directory(location.root / directory)
