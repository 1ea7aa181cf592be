"""Makes a copy of an ordinary SQLite file fit for replication, or lists all that prevents it.

This is the first step of `raftctl adopt`, and of `raftctl restore`, which is the same operation.
`restore/pending.py` then sends the prepared file to the members.
"""

from __future__ import annotations

import shlex
import sqlite3
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from django.db import connections
from django.utils.translation import gettext

from raftdjango.applier import copy_database, open_for_editing, remove_database
from raftdjango.applier.restoring import match_page_size
from raftdjango.backends.sqlite3.capture.project_triggers import make_replicable
from raftdjango.backends.sqlite3.capture.table_specs import read_spec
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path
from raftdjango.exceptions import NotReplicable
from raftdjango.fileio.durable import IncrementalFlusher
from raftdjango.fileio.modes import PRIVATE_MODE
from raftdjango.fileio.progress import copying_and_checking
from raftdjango.fileio.space import describe_shortage
from raftdjango.node.database.uploads import describe_restore_shortage
from raftdjango.ops.backups.file_kinds import check_kind, unpack
from raftdjango.ops.backups.plain_sqlite import (
    CorruptCopy,
    check_and_make_ordinary,
    rewrite_triggers,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.database_mark import check_is_of, unmark
from raftdjango.sql.integrity import describe_corruption, index_named_in, may_be_corruption
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import objects
from raftdjango.sql.virtual_tables import MODULES, shadow_tables, virtual_tables
from raftdjango.system_tables.schema import PREFIX, STATE, reserved_names_in_use

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.fileio.progress import Progress

    Lacking = Callable[[int, int], str]
    """Says why there is no space for a file of this size, of which so much is still to come."""

LITESTREAM_TABLES = ("_litestream_lock", "_litestream_seq")
"""Litestream adds these to each database that it backs up. They hold no data of the project."""
REASONS_SHOWN_MAX = 50
"""How many obstacles a refusal lists. It only counts the rest."""


def prepare_file(
    source: Path, path: Path, alias: str, progress: Progress, *, is_open: bool = False
) -> None:
    """Copy the database `source` to `path`, and make the copy replicable. `source` is only read.

    Raise `OperationAborted`, with all obstacles at once, if the database cannot be replicated.
    `is_open` says that this process has a connection to `source`.
    """
    lacking = partial(describe_restore_shortage, path.parent, database_path(alias))
    with _refusing(source):
        _copy(source, path, lacking, progress, is_open=is_open)
        check_is_of(alias, path)
        with open_for_editing(path) as copy:
            unmark(copy)
            _make_replicable(source, copy, alias)


def copy_file(source: Path, path: Path, progress: Progress) -> None:
    """Copy the database `source` to `path` as an ordinary file, and refuse a damaged one."""
    with _refusing(source):
        # The copy does not go to the node's disk.
        _copy(source, path, lambda size, rest: describe_shortage([path.parent], rest, 1), progress)


def _copy(
    source: Path, path: Path, lacking: Lacking, progress: Progress, *, is_open: bool = False
) -> None:
    def check_space(size: int, rest: int) -> None:
        if reason := lacking(size, rest):
            raise OperationAborted(
                gettext("There is not enough free space to prepare the file: %(why)s.")
                % {"why": reason}
            )

    # Closing any descriptor of a file releases SQLite's locks on it.
    is_compressed = not is_open and check_kind(source)
    remove_database(path)
    path.touch(PRIVATE_MODE)
    copying, checking = copying_and_checking(progress)
    if is_compressed:
        pacer = IncrementalFlusher()
        with path.open("wb") as file:
            for data in unpack(source, copying):
                # The size is known only at the end, and the node's disk must not fill up before.
                check_space(file.tell() + len(data), len(data))
                file.write(data)
                pacer.flush(file.fileno())
    else:
        check_space(size := source.stat().st_size, size)
        with closing(connect_read_only(source)) as original:
            copy_database(original, path, progress=copying)
    check_and_make_ordinary(path, checking)


@contextmanager
def _refusing(source: Path) -> Iterator[None]:
    try:
        yield
    except CorruptCopy as damage:
        raise OperationAborted(
            gettext(
                "%(path)s is damaged: %(wrong)s. Name another backup, or take a new one on a "
                "machine whose database is intact: manage.py raftctl backup FILE."
            )
            % {"path": source, "wrong": damage}
            + _how_to_rebuild(f"{damage}")
        ) from damage
    except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
        raise OperationAborted(
            gettext(
                "%(path)s cannot be read: %(error)s. If a program is writing to it, stop that "
                "first. If the file is damaged, name another backup."
            )
            % {
                "path": source,
                "error": describe_corruption(error) if may_be_corruption(error) else error,
            }
        ) from error


def _how_to_rebuild(finding: str) -> str:
    """Return how to save a file whose index differs from its table, or "" for other damage."""
    index = index_named_in(finding)
    if not index or finding.startswith("non-unique"):
        return ""
    program = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute(sys.argv[2])"
    command = f'python -c "{program}" FILE {shlex.quote(f"REINDEX {quote(index)}")}'
    return gettext(
        " If there is no other, keep a copy of this one, and rebuild the index in the uncompressed "
        "file. Then look at the table's rows, since the damage may be in one of them:\n"
        "    %(command)s"
    ) % {"command": command}


def _make_replicable(source: Path, copy: sqlite3.Connection, alias: str) -> None:
    """Check that the copy can be replicated, and adapt its triggers and its page size."""
    for name in LITESTREAM_TABLES:
        copy.execute(f"DROP TABLE IF EXISTS main.{name}")
    connection = connections[alias]
    connection.ensure_connection()
    reasons = list(_obstacles(copy, connection.connection))
    if reasons:
        shown = [f"  * {reason}" for reason in reasons[:REASONS_SHOWN_MAX]]
        if len(reasons) > REASONS_SHOWN_MAX:
            shown.append(
                gettext("  ... and %(count)d more") % {"count": len(reasons) - REASONS_SHOWN_MAX}
            )
        raise OperationAborted(
            gettext(
                "%(path)s holds what cannot be replicated. Nothing was changed. Correct this in "
                "the file, or in a copy of it, and run the command again:\n%(reasons)s"
            )
            % {"path": source, "reasons": "\n".join(shown)}
        )
    match_page_size(connection.connection, copy)
    # Random bytes give each prepared file a digest of its own. A node deletes a file once it has
    # become the database, so a second entry with the same digest would find no file.
    copy.execute(f"CREATE TABLE {STATE} (attempt BLOB)")
    copy.execute(f"INSERT INTO {STATE} VALUES (randomblob(16))")


def _obstacles(copy: sqlite3.Connection, worker: LockedConnection) -> Iterator[str]:
    """Yield each reason why the backend would refuse to create this schema or these rows.

    This also rewrites the triggers of the copy.
    """
    ((encoding,),) = copy.execute("PRAGMA encoding").fetchall()
    if encoding != "UTF-8":
        yield gettext(
            "its texts are in %(encoding)s, not in UTF-8: move its rows to a new file with "
            "manage.py dumpdata and loaddata"
        ) % {"encoding": encoding}
    for name in reserved_names_in_use(copy):
        yield gettext("the name %(name)s begins with %(prefix)s: rename it") % {
            "name": name,
            "prefix": PREFIX,
        }
    virtual = virtual_tables(copy)
    shadows = shadow_tables(virtual)
    declared = sorted(
        (each for each in objects(copy, "table", "index", "view") if not each.is_internal),
        key=lambda each: each.name,
    )
    for each in declared:
        if reason := worker.local_function_reason(each.sql):
            yield f"{each.name}: {reason}"
    for name, sql in [(each.name, each.sql) for each in declared if each.type == "table"]:
        if name in virtual:
            module = sql.upper().partition("USING")[2].split("(")[0].strip().lower()
            if module not in MODULES:
                yield gettext("the virtual table %(name)s uses the module %(module)s: drop it") % {
                    "name": name,
                    "module": module,
                }
        elif name not in shadows:
            yield from _table_obstacles(copy, name)
    yield from _adapt_triggers(copy, worker, virtual)


def _table_obstacles(copy: sqlite3.Connection, name: str) -> Iterator[str]:
    """Yield the reason, if any, why a primary key cannot identify the rows of a table."""
    try:
        spec = read_spec(copy, name)
    except NotReplicable as refusal:
        yield _bare_reason(refusal)
        return
    columns = [quote(spec.table.columns[position]) for position in spec.table.key]
    if spec.rowid_key is None and (
        found := copy.execute(
            f"SELECT count(*) FROM main.{quote(name)} WHERE "
            + " OR ".join(f"{column} IS NULL" for column in columns)
        ).fetchone()[0]
    ):
        yield gettext(
            "%(count)d rows of the table %(name)s have NULL in their primary key: give them one, "
            "or delete them"
        ) % {"count": found, "name": name}


def _adapt_triggers(
    copy: sqlite3.Connection, worker: LockedConnection, virtual: frozenset[str]
) -> Iterator[str]:
    """Rewrite the project's triggers for replication, and yield why any of them is refused."""
    refused: list[str] = []

    def rewrite(sql: str) -> str:
        try:
            return make_replicable(worker, sql, virtual)
        except NotReplicable as refusal:
            refused.append(_bare_reason(refusal))
            return sql

    rewrite_triggers(copy, rewrite)
    yield from refused


def _bare_reason(refusal: NotReplicable) -> str:
    return str(refusal).removeprefix("Not replicable: ").removesuffix(".")
