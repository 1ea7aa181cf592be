"""Makes a replicable copy of an ordinary SQLite file, or reports why that is not possible.

This is the first step of both `raftctl adopt` and `raftctl restore`, which perform the same
operation. `restore/pending.py` then sends the prepared file to the members.
"""

from __future__ import annotations

import shlex
import sqlite3
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from django.db import connections
from django.utils.translation import gettext, ngettext

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.backends.sqlite3.capture.project_triggers import make_replicable
from raftdjango.backends.sqlite3.capture.table_specs import read_spec
from raftdjango.conf import database_path
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.integrity import describe_corruption, index_named_in, may_be_corruption
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import objects
from raftdjango.formats.sql.virtual_tables import (
    DETERMINISTIC_MODULES,
    shadow_tables,
    virtual_tables,
)
from raftdjango.formats.system_tables.schema import PREFIX, STATE, reserved_names_in_use
from raftdjango.formats.system_tables.transient import existing_transient_tables
from raftdjango.node.applier import copy_database, open_for_editing, remove_database
from raftdjango.node.applier.restoring import match_page_size
from raftdjango.node.database.uploads import describe_restore_shortage
from raftdjango.ops.backups.database_mark import check_source_database, unmark
from raftdjango.ops.backups.file_kinds import check_file_type, unpack
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.older_layouts import remove_record
from raftdjango.ops.backups.plain_sqlite import (
    CorruptCopy,
    check_and_make_ordinary,
    rewrite_triggers,
)
from raftdjango.ops.errors import OperationAborted, OutOfSpace
from raftdjango.utils.advice import command
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import IncrementalFlusher
from raftdjango.utils.files.progress import split_copy_and_check_progress
from raftdjango.utils.files.space import describe_shortage
from raftdjango.utils.files.temporary import checking_space

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.formats.sql.schema import SchemaObject
    from raftdjango.utils.files.progress import ProgressCallback

    SpaceCheck = Callable[[int, int], str | None]
    """A function that returns a message if there is not enough disk space for a file.

    Its arguments are the file's total size and the number of bytes still to be written.
    """

LITESTREAM_TABLES = ("_litestream_lock", "_litestream_seq")
"""Tables that Litestream adds to every database it backs up. They contain no project data."""
REASONS_SHOWN_MAX = 50
"""Maximum number of problems listed in the error message. The rest are reported as a count."""


def prepare_file(
    source: Path, path: Path, alias: str, progress: ProgressCallback, *, is_open: bool = False
) -> None:
    """Copy the database `source` to `path` and make the copy replicable. `source` is not modified.

    The copy has no cache entries or channel messages. Set `is_open` if this process has a
    connection to `source`. If the database cannot be replicated, raise `OperationAborted` with a
    list of all the problems.
    """
    describe_space_shortage = partial(describe_restore_shortage, path.parent, database_path(alias))
    with _abort_on_file_error(source), reporting_full_disk(path.parent):
        _copy(source, path, describe_space_shortage, progress, is_open=is_open)
        check_source_database(alias, path)
        with open_for_editing(path) as copy:
            unmark(copy)
            for table in existing_transient_tables(copy):
                copy.execute(f"DELETE FROM main.{table}")
            _make_replicable(source, copy, alias)


def copy_file(source: Path, path: Path, progress: ProgressCallback) -> None:
    """Copy the database `source` to `path` as an ordinary SQLite file.

    Raise `OperationAborted` if the database is corrupt or unreadable.
    """

    def describe_space_shortage(size: int, remaining: int) -> str | None:
        # This copy never replaces the node's database, so only the copy itself needs space.
        return describe_shortage([path.parent], remaining, fraction=1)

    with _abort_on_file_error(source), reporting_full_disk(path.parent):
        _copy(source, path, describe_space_shortage, progress)


def _copy(
    source: Path,
    path: Path,
    describe_space_shortage: SpaceCheck,
    progress: ProgressCallback,
    *,
    is_open: bool = False,
) -> None:
    def check_space(size: int, remaining: int) -> None:
        if reason := describe_space_shortage(size, remaining):
            raise OutOfSpace(
                gettext("There is not enough free space to prepare the file. %(reason)s")
                % {"reason": reason}
            )

    # Don't inspect a file that this process already has open, because closing any descriptor for
    # the file would release the locks that SQLite holds.
    is_compressed = not is_open and check_file_type(source)
    remove_database(path)
    unsynced.touch(path)
    copy_progress, check_progress = split_copy_and_check_progress(progress)
    copy_progress = checking_space(path.parent, copy_progress)
    if is_compressed:
        flusher = IncrementalFlusher()
        with unsynced.open_file(path, "wb") as file:
            for data in unpack(source, copy_progress):
                # The uncompressed size is not known in advance, so check before every write to
                # avoid filling the node's disk.
                check_space(file.tell() + len(data), len(data))
                file.write(data)
                flusher.flush(file.fileno())
        remove_record(path)
    else:
        size = source.stat().st_size
        check_space(size, size)
        with closing(connect_read_only(source)) as original:
            copy_database(original, path, progress=copy_progress)
    check_and_make_ordinary(path, check_progress)


@contextmanager
def _abort_on_file_error(source: Path) -> Iterator[None]:
    """Convert errors caused by a corrupt or unreadable file to `OperationAborted`."""
    try:
        yield
    except CorruptCopy as error:
        message = gettext(
            "%(path)s is corrupt: %(error)s. Use a different backup, or create a new backup on a "
            "machine whose database is intact with '%(command)s'."
        ) % {
            "path": source,
            "error": error,
            "command": command("backup", "DIRECTORY", node="NODE"),
        }
        if advice := _reindex_advice(str(error)):
            message = f"{message} {advice}"
        raise OperationAborted(message) from error
    except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
        raise OperationAborted(
            gettext(
                "%(path)s cannot be read: %(error)s. If another program is writing to the file, "
                "stop that program first. If the file is corrupt, use a different backup."
            )
            % {
                "path": source,
                "error": describe_corruption(error) if may_be_corruption(error) else error,
            }
        ) from error


def _reindex_advice(corruption: str) -> str | None:
    """Return repair instructions for an index that is inconsistent with its table.

    Return None for any other kind of corruption.
    """
    index = index_named_in(corruption)
    if not index or corruption.startswith("non-unique"):
        return None
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute(sys.argv[2])"
    command = f'python -c "{program}" FILE {shlex.quote(f"REINDEX {quote(index)}")}'
    return gettext(
        "If you have no other backup, make a copy of this file and rebuild the index by running "
        "the following command on the uncompressed file. Then check the rows of the table, "
        "because one of them may be corrupt.\n"
        "    %(command)s"
    ) % {"command": command}


def _make_replicable(source: Path, copy: sqlite3.Connection, alias: str) -> None:
    """Check that the copy can be replicated, and adapt its triggers and its page size."""
    for name in LITESTREAM_TABLES:
        copy.execute(f"DROP TABLE IF EXISTS main.{name}")
    connection = connections[alias]
    connection.ensure_connection()
    reasons = list(_find_problems(copy, connection.connection))
    if reasons:
        lines = [f"  * {reason}" for reason in reasons[:REASONS_SHOWN_MAX]]
        if len(reasons) > REASONS_SHOWN_MAX:
            lines.append(
                gettext("  ... and %(count)d more") % {"count": len(reasons) - REASONS_SHOWN_MAX}
            )
        raise OperationAborted(
            gettext(
                "%(path)s cannot be replicated. Nothing was changed. Fix the following problems in "
                "the file or in a copy, and then run the command again:\n%(reasons)s"
            )
            % {"path": source, "reasons": "\n".join(lines)}
        )
    match_page_size(connection.connection, copy)
    # The random bytes give every prepared file a unique digest. A node deletes the file after
    # restoring it, so a second restore entry with the same digest would not find its file.
    copy.execute(f"CREATE TABLE {STATE} (attempt BLOB)")
    copy.execute(f"INSERT INTO {STATE} VALUES (randomblob(16))")


def _find_problems(copy: sqlite3.Connection, app_connection: LockedConnection) -> Iterator[str]:
    """Yield every reason why the database backend would reject the copy's schema or rows.

    As a side effect, rewrite the copy's triggers for replication.
    """
    ((encoding,),) = copy.execute("PRAGMA encoding").fetchall()
    if encoding != "UTF-8":
        yield gettext(
            "The database encoding is %(encoding)s, but only UTF-8 is supported. Move the data to "
            "a new file with the dumpdata and loaddata commands."
        ) % {"encoding": encoding}
    for name in reserved_names_in_use(copy):
        yield gettext(
            "The name %(name)s begins with %(prefix)s, which is a reserved prefix. Rename the "
            "object."
        ) % {"name": name, "prefix": PREFIX}
    virtual_table_names = virtual_tables(copy)
    shadow_table_names = shadow_tables(virtual_table_names)
    schema_objects = sorted(
        (item for item in objects(copy, "table", "index", "view") if not item.is_internal),
        key=lambda item: item.name,
    )
    for item in schema_objects:
        if reason := app_connection.local_function_reason(item.sql):
            yield gettext('The definition of "%(name)s" cannot be replicated. %(reason)s') % {
                "name": item.name,
                "reason": reason,
            }
    for item in schema_objects:
        if item.type == "table":
            yield from _table_problems(copy, item, virtual_table_names, shadow_table_names)
    yield from _adapt_triggers(copy, app_connection, virtual_table_names)


def _table_problems(
    copy: sqlite3.Connection,
    table: SchemaObject,
    virtual_table_names: Collection[str],
    shadow_table_names: Collection[str],
) -> Iterator[str]:
    if table.name in virtual_table_names:
        module = table.sql.upper().partition("USING")[2].split("(")[0].strip().lower()
        if module not in DETERMINISTIC_MODULES:
            yield gettext(
                "The virtual table %(name)s uses the module %(module)s, which is not supported. "
                "Drop the table."
            ) % {"name": table.name, "module": module}
    elif table.name not in shadow_table_names:
        yield from _primary_key_problems(copy, table.name)


def _primary_key_problems(copy: sqlite3.Connection, name: str) -> Iterator[str]:
    """Yield a message if the table's rows cannot be identified by a primary key."""
    try:
        spec = read_spec(copy, name)
    except NotReplicable as error:
        yield str(error)
        return
    columns = [quote(spec.table.columns[position]) for position in spec.table.key]
    if spec.rowid_key is not None:
        return
    count = copy.execute(
        f"SELECT count(*) FROM main.{quote(name)} WHERE "
        + " OR ".join(f"{column} IS NULL" for column in columns)
    ).fetchone()[0]
    if count:
        yield ngettext(
            "%(count)d row of the table %(name)s has NULL in its primary key. Assign a key to the "
            "row or delete it.",
            "%(count)d rows of the table %(name)s have NULL in their primary key. Assign keys to "
            "these rows or delete them.",
            count,
        ) % {"count": count, "name": name}


def _adapt_triggers(
    copy: sqlite3.Connection, app_connection: LockedConnection, virtual_table_names: frozenset[str]
) -> Iterator[str]:
    """Rewrite the project's triggers for replication, and yield a message for each failure."""
    problems: list[str] = []

    def rewrite(sql: str) -> str:
        try:
            return make_replicable(app_connection, sql, virtual_table_names)
        except NotReplicable as error:
            problems.append(str(error))
            return sql

    rewrite_triggers(copy, rewrite)
    yield from problems
