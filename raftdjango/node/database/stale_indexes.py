"""Decides when a node rebuilds its computed indexes; `sql/computed_indexes.py` explains the need.

* **After an upgrade.** A file in the group's directory records the software that has built the
  indexes. If other software opens the database, the node rebuilds them before it applies an entry
  or becomes ready. Installing a snapshot deletes that file, since the sender's software may differ.
* **When a check finds a stale index**, for example because the time zone data has changed while the
  node was running.
* **When a majority has the same mismatch in another index**, and a write has failed on it. The node
  then reopens the database and rebuilds all indexes: see `members/healing.py`.

The applier also rebuilds the indexes by itself, during a restore and when an entry meets a stale
index.

Without an upgrade, the mismatch may also mean that the disk has changed a row. Only the other nodes
can tell, and the rebuild destroys the evidence. So the database counts as suspect until a comparison
has found it equal to the others: see `comparing.py`.
"""

from __future__ import annotations

import json
import logging
import platform
import sqlite3
import zoneinfo
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import django

from raftdjango.data_dir import layout
from raftdjango.data_dir.corruption_report import report_corruption
from raftdjango.fileio.durable import sync_database, sync_directory, write_atomically
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import post_to_loop
from raftdjango.sql.computed_indexes import computed_indexes
from raftdjango.sql.schema import names as schema_names

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Collection

    from raftdjango.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner

logger = logging.getLogger("raftdjango.node")

ALL_STALE = {"are_all_stale": True}
"""Is recorded instead of the versions if the indexes that are not computed are stale too."""
REBUILDING = "it is rebuilding indexes that other software versions may have computed"


def software() -> dict[str, str]:
    """Return the versions of everything on which the value of an SQL expression may depend."""
    return {
        "SQLite": sqlite3.sqlite_version,
        "Python": platform.python_version(),
        "Django": django.get_version(),
        "time zones": _time_zone_versions(),
        "processor": platform.machine(),
        "C library": " ".join(platform.libc_ver()),
    }


def _time_zone_versions() -> str:
    versions = []
    for directory in zoneinfo.TZPATH:
        for name in ("tzdata.zi", "+VERSION"):
            with (
                suppress(OSError, ValueError),
                Path(directory, name).open(encoding="utf-8") as file,
            ):
                versions.append(file.readline().removeprefix("# version").strip())
    with suppress(ImportError):
        versions.append(import_module("tzdata").IANA_VERSION)
    return ", ".join(versions)


def forget_software(group_dir: Path) -> None:
    """Make the node rebuild its computed indexes the next time it opens the database."""
    with suppress(FileNotFoundError):
        (group_dir / layout.INDEX_VERSIONS).unlink()
        sync_directory(group_dir)


def mark_all_stale(group_dir: Path) -> None:
    """Make the node rebuild all its indexes the next time it opens the database."""
    write_atomically(group_dir / layout.INDEX_VERSIONS, json.dumps(ALL_STALE))


class StaleIndexes:
    """Has the applier's thread rebuild the indexes of one database."""

    def __init__(
        self,
        context: Context,
        connection: sqlite3.Connection,
        applier: Applier,
        runner: ApplierRunner,
        loop: AbstractEventLoop,
    ) -> None:
        """Create this before the runner gets its first entry."""
        self._context = context
        self._applier = applier
        self._runner = runner
        self._loop = loop
        self._software = software()
        self._retried_at = applier.state.schema_version
        """The schema version at which the indexes that cannot be rebuilt were last tried."""
        context.problems.watch(Kind.STALE_INDEX, self._describe_failures)
        recorded = self._recorded_software()
        if recorded == ALL_STALE:
            context.problems[Kind.REBUILDING_INDEXES] = "it is rebuilding indexes"
            runner.do_soon(partial(self._rebuild_all, connection))
        elif recorded != self._software:
            # If the schema is corrupt, the rebuild meets the same error and reports it.
            with suppress(sqlite3.Error):
                if computed_indexes(connection):
                    context.problems[Kind.REBUILDING_INDEXES] = REBUILDING
            runner.do_soon(self._rebuild_after_upgrade)

    def tick(self) -> None:
        """Rebuild the indexes that a check has reported, and retry failures after a migration."""
        names = set(self._context.stale_indexes)
        schema_version = self._applier.state.schema_version
        if schema_version != self._retried_at:
            names.update(self._applier.unbuilt_indexes)
        if not names or self._runner.do_soon(partial(self._rebuild, names)):
            self._context.stale_indexes.clear()
            self._retried_at = schema_version

    def _recorded_software(self) -> object:
        try:
            return json.loads((self._context.directory / layout.INDEX_VERSIONS).read_bytes())
        except (OSError, ValueError):
            return None

    def _describe_failures(self) -> str:
        failures = self._applier.unbuilt_indexes
        if not failures:
            return ""
        listed = ", ".join(f"{name} ({error})" for name, error in failures.items())
        return f"queries may miss rows, because a stale index cannot be rebuilt: {listed}"

    # -- in the applier's thread ---------------------------------------------------------------

    def _rebuild_all(self, connection: sqlite3.Connection) -> None:
        context = self._context
        self._rebuild(list(schema_names(connection, "index")))
        forget_software(context.directory)
        report_corruption(
            context.directory
        )  # The mismatch may have hidden other findings of the check.
        post_to_loop(self._loop, context.problems.__setitem__, Kind.REBUILDING_INDEXES, "")

    def _rebuild_after_upgrade(self) -> None:
        context = self._context
        forget_software(context.directory)  # The record must not survive a crash and a downgrade.
        names = self._rebuild(None)
        if not self._applier.unbuilt_indexes:
            # Without the record, the next start merely rebuilds the indexes again.
            with suppress(OSError):
                if names:
                    sync_database(context.database)
                write_atomically(
                    context.directory / layout.INDEX_VERSIONS, json.dumps(self._software)
                )
        post_to_loop(self._loop, context.problems.__setitem__, Kind.REBUILDING_INDEXES, "")

    def _rebuild(self, names: Collection[str] | None) -> list[str]:
        rebuilt = self._applier.rebuild_indexes(names)
        if rebuilt:
            logger.info("Group %s: rebuilt the indexes %s.", self._context.name, ", ".join(rebuilt))
        if failures := self._describe_failures():
            logger.warning("Group %s: %s.", self._context.name, failures)
        return rebuilt
