"""Find and check the files of a backup that is about to be imported."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, TypeVar

from raftdjango.conf import backed_up_aliases, replicated_aliases
from raftdjango.fileio import unsynced
from raftdjango.fileio.progress import no_progress
from raftdjango.fileio.temporary import temporary_directory
from raftdjango.messages.advice import OWN_TOOLS
from raftdjango.ops.backups.catalog import check_directory
from raftdjango.ops.backups.file_kinds import check_file_type, unpack
from raftdjango.ops.backups.manifest import SUFFIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_databases import check_exclusions, excludable_aliases

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.ops.restore.request import Source

T = TypeVar("T")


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
