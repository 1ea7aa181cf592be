"""Find and check the files of a backup that is about to be imported.

The data may have been signed or encrypted with another `SECRET_KEY` than the site's. A backup does
not contain its key, but its sessions show whether a key is the right one. A project may read the
key from any variable, so all of the site's variables are tried. If the backup has no sessions, the
operator is asked only if a new site is about to get a generated key.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, TypeVar

from django.conf import settings
from django.core import signing
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import backed_up_aliases, replicated_aliases
from raftdjango.formats.sql.schema import has_table
from raftdjango.ops.backups.catalog import check_directory
from raftdjango.ops.backups.file_kinds import check_file_type, unpack
from raftdjango.ops.backups.manifest import SUFFIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_databases import check_exclusions, excludable_aliases
from raftdjango.utils.advice import COMPUTER, OWN_TOOLS
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.temporary import temporary_directory

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.ops.restore.request import Source


T = TypeVar("T")

KEY_VARIABLES = ("SECRET_KEY", "DJANGO_SECRET_KEY")
SESSION_SALT = "django.contrib.sessions.SessionStore"
SESSIONS_TRIED = 20
CONSEQUENCE = (
    "With another key, all users will be logged out, signed links will stop working, and values "
    "that were encrypted with the key will be unreadable. That is usually harmless if the data "
    "comes from development, or if this site is only a copy."
)


def find_files(source: Source) -> dict[str, Path]:
    """Return the file for each database, after checking that no data would be omitted."""
    assert source.file is not None
    check_exclusions(source.excluded_aliases)
    directory = Path(source.file)
    aliases = [alias for alias in backed_up_aliases() if alias not in source.excluded_aliases]
    files = {alias: directory / (alias + SUFFIX) for alias in aliases}
    for alias, path in files.items():
        _check_file(alias, path)
    for path in directory.glob("[!.]*.sqlite3"):
        if path.stem not in replicated_aliases():
            raise OperationAborted(
                f"{path} cannot be imported, because the site has no replicated database called "
                f"{path.stem}. Add that database, or move the file out of the directory."
            )
    if not source.newest_files:
        check_directory(directory, aliases)
    return files


def _check_file(alias: str, path: Path) -> None:
    if not path.is_file():
        message = (
            f"{path} does not exist. Create the backup by running "
            f"'{OWN_TOOLS.command('backup', 'DIRECTORY')}' with the settings that have the data."
        )
        if alias in excludable_aliases():
            message += f" To import the site without this database, add: --exclude {alias}"
        raise OperationAborted(message)
    check_has_no_log(path)
    read(path, list_migrations)


def check_has_no_log(path: Path) -> None:
    """Raise `OperationAborted` if a copy of this file alone would omit its latest writes."""
    log = path.with_name(f"{path.name}-wal")
    if log.exists() and log.stat().st_size:
        raise OperationAborted(
            f"Some of the data of {path} is still in {log.name}. Close any program that uses the "
            "database, or import a backup of it."
        )


@contextmanager
def uncompressed(path: Path) -> Iterator[Path]:
    """Yield a database file, or a temporary copy if the file is compressed."""
    if not check_file_type(path):
        yield path
        return
    # A private directory, because the copy has the site's data.
    with TemporaryDirectory(dir=temporary_directory()) as directory:
        copy = Path(directory, path.name)
        with unsynced.open_file(copy, "wb") as file:
            file.writelines(unpack(path, no_progress))
        yield copy


def list_migrations(database: sqlite3.Connection) -> set[tuple[str, str]]:
    if not database.execute("PRAGMA table_info(django_migrations)").fetchall():
        return set()
    return set(database.execute("SELECT app, name FROM django_migrations"))


def read_from_all(
    files: dict[str, Path], query: Callable[[sqlite3.Connection], Iterable[T]]
) -> list[T]:
    return [item for path in files.values() for item in read(path, query)]


def read(path: Path, query: Callable[[sqlite3.Connection], T]) -> T:
    uri = f"{path.absolute().as_uri()}?immutable=1"
    try:
        with closing(sqlite3.connect(uri, uri=True)) as database:
            return query(database)
    except sqlite3.Error as error:
        raise OperationAborted(
            f"{path} cannot be read as a SQLite database ({error}). Make another backup."
        ) from None


# -- The data's SECRET_KEY -------------------------------------------------------------------------


def read_sessions(database: sqlite3.Connection) -> list[str]:
    """Return the signed data of a database's most recent sessions."""
    if not has_table(database, "django_session"):
        return []
    query = "SELECT session_data FROM django_session ORDER BY expire_date DESC LIMIT ?"
    return [str(data) for (data,) in database.execute(query, [SESSIONS_TRIED])]


def confirm_key_for_new_site(
    sessions: Collection[str],
    copied: Mapping[str, str],
    installed: Iterable[str],
    console: Console,
) -> None:
    """Ask unless the site will have the key. `installed` has the values on the machines."""
    if sessions:
        has_key = _is_signed_by_any(sessions, [*copied.values(), *installed])
    else:
        has_key = any(map(copied.get, KEY_VARIABLES)) or _configured_key() in copied.values()
    if not has_key:
        _confirm(
            "You have not passed the SECRET_KEY that this data was used with.",
            "export it and add: --env SECRET_KEY",
            console,
        )


def confirm_key_for_running_site(
    sessions: Collection[str], installed: Iterable[str], console: Console, remedy: str = ""
) -> None:
    """Ask if the sessions show that the site has another key."""
    if sessions and not _is_signed_by_any(sessions, installed):
        _confirm(
            "The sessions in this data were not signed with the site's SECRET_KEY.",
            remedy or f"export it and run: {COMPUTER.command('deploy', '--env', 'SECRET_KEY')}",
            console,
        )


def _confirm(problem: str, remedy: str, console: Console) -> None:
    console.warn(f"{problem} {CONSEQUENCE} To keep the key of a live site, {remedy}")
    console.require("Import the data without its SECRET_KEY?", flag="--new-secret-key")


def _is_signed_by_any(sessions: Collection[str], values: Iterable[str]) -> bool:
    # A key in the settings reaches the machines, unless it came from this computer's environment.
    in_settings = {_configured_key(), *settings.SECRET_KEY_FALLBACKS} - set(os.environ.values())
    keys = filter(None, {*values, *in_settings})
    return any(_is_signed_by(session, key) for key in keys for session in sessions)


def _is_signed_by(session: str, key: str | bytes) -> bool:
    try:
        signing.Signer(key=key, salt=SESSION_SALT, fallback_keys=[]).unsign(session)
    except signing.BadSignature:
        return False
    return True


def _configured_key() -> str | None:
    try:
        return str(settings.SECRET_KEY)
    except ImproperlyConfigured:  # The key is empty, because only the machines have it.
        return None
