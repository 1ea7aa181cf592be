"""Decides when a node rebuilds its indexes. `formats/sql/computed_indexes.py` has the rationale.

A node rebuilds indexes in the following cases:

* **After an upgrade.** A file in the group's directory records the software versions that built the
  computed indexes. If the versions have changed, the node rebuilds those indexes before it applies
  an entry or becomes ready. Installing a snapshot deletes the file, because the sender may be
  running different versions.
* **When an integrity check finds a stale index**, for example because the time zone data was
  updated while the node was running.
* **When a majority of members has the same mismatch in an ordinary index**, and the mismatch has
  caused a write to fail. The node then reopens the database and rebuilds all indexes (see
  `members/healing.py`).

The applier also rebuilds indexes on its own, during a restore and when it encounters a stale index
while applying an entry.

If there was no upgrade, a mismatch may also mean that a disk fault has altered a row. Rebuilding
the index destroys the evidence, and only the other nodes can confirm that the rows are correct. The
database is therefore suspect until a comparison shows that it matches (see `comparing.py`).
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

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.sql.computed_indexes import computed_indexes
from raftdjango.formats.sql.schema import names as schema_names
from raftdjango.node.problems import ProblemKind
from raftdjango.node.tasks import post_to_loop
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Collection

    from raftdjango.node.applier import Applier
    from raftdjango.node.context import Context
    from raftdjango.node.database.applier_runner import ApplierRunner

logger = logging.getLogger("raftdjango.node")

ALL_STALE = {"are_all_stale": True}
"""Stored in place of the software versions if ordinary indexes must be rebuilt as well."""


def software_versions() -> dict[str, str]:
    """Return the versions of all software that can affect the value of an SQL expression."""
    # These keys are stored on disk. Renaming a key would make every node rebuild its indexes.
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


def clear_recorded_versions(group_dir: Path) -> None:
    """Make the node rebuild its computed indexes the next time it opens the database."""
    durable.remove(group_dir / layout.INDEX_VERSIONS)


def mark_all_stale(group_dir: Path) -> None:
    """Make the node rebuild all its indexes the next time it opens the database."""
    durable.write_atomically(group_dir / layout.INDEX_VERSIONS, json.dumps(ALL_STALE))


class IndexRebuilder:
    """Schedules index rebuilds for one database. The rebuilds run in the applier thread."""

    def __init__(
        self,
        context: Context,
        connection: sqlite3.Connection,
        applier: Applier,
        runner: ApplierRunner,
        loop: AbstractEventLoop,
    ) -> None:
        """Schedule the initial rebuild, if needed. The runner must not have any entries yet."""
        self._context = context
        self._applier = applier
        self._runner = runner
        self._loop = loop
        self._versions = software_versions()
        self._retried_schema_version = applier.state.schema_version
        """The schema version at which failed index rebuilds were last attempted."""
        context.problems.watch(ProblemKind.STALE_INDEX, self._describe_failures)
        recorded_versions = self._read_recorded_versions()
        if recorded_versions == ALL_STALE:
            context.problems[ProblemKind.REBUILDING_INDEXES] = "The node is rebuilding indexes."
            runner.schedule_job(partial(self._rebuild_all, connection))
        elif recorded_versions != self._versions:
            # If the schema is corrupt, the rebuild will hit the same error and report it.
            with suppress(sqlite3.Error):
                if computed_indexes(connection):
                    context.problems[ProblemKind.REBUILDING_INDEXES] = (
                        "The node is rebuilding indexes that may have been built with different "
                        "software versions."
                    )
            runner.schedule_job(self._rebuild_after_upgrade)

    def tick(self) -> None:
        """Rebuild any indexes reported as stale, and retry failed rebuilds after a migration."""
        names = set(self._context.stale_indexes)
        schema_version = self._applier.state.schema_version
        if schema_version != self._retried_schema_version:
            names.update(self._applier.rebuild_errors_by_index)
        if names and not self._runner.schedule_job(partial(self._rebuild, names)):
            return
        self._context.stale_indexes.clear()
        self._retried_schema_version = schema_version

    def _read_recorded_versions(self) -> object:
        try:
            return json.loads((self._context.directory / layout.INDEX_VERSIONS).read_bytes())
        except (OSError, ValueError):
            return None

    def _describe_failures(self) -> str:
        failures = self._applier.rebuild_errors_by_index
        if not failures:
            return ""
        indexes = ", ".join(f"{name} ({error})" for name, error in failures.items())
        return f"Queries may miss rows because these stale indexes cannot be rebuilt: {indexes}."

    def _clear_rebuilding_problem(self) -> None:
        self._context.problems[ProblemKind.REBUILDING_INDEXES] = ""

    # -- Methods that run in the applier thread -------------------------------------------------

    def _rebuild_all(self, connection: sqlite3.Connection) -> None:
        context = self._context
        self._rebuild(list(schema_names(connection, "index")))
        clear_recorded_versions(context.directory)
        # Request another integrity check, because the mismatch may have masked other corruption.
        report_corruption(context.directory)
        post_to_loop(self._loop, self._clear_rebuilding_problem)

    def _rebuild_after_upgrade(self) -> None:
        context = self._context
        # Clear the old versions first. Otherwise, a crash followed by a downgrade would leave
        # rebuilt indexes that appear to match the old software.
        clear_recorded_versions(context.directory)
        rebuilt_indexes = self._rebuild(None)
        if not self._applier.rebuild_errors_by_index:
            # Failing to record the versions is harmless: the next start repeats the rebuild.
            with suppress(OSError):
                if rebuilt_indexes:
                    durable.sync_database(context.database)
                durable.write_atomically(
                    context.directory / layout.INDEX_VERSIONS, json.dumps(self._versions)
                )
        post_to_loop(self._loop, self._clear_rebuilding_problem)

    def _rebuild(self, names: Collection[str] | None) -> list[str]:
        rebuilt_indexes = self._applier.rebuild_indexes(names)
        if rebuilt_indexes:
            logger.info(
                "Group %s: Rebuilt these indexes: %s.",
                self._context.name,
                ", ".join(rebuilt_indexes),
            )
        if failures := self._describe_failures():
            logger.warning("Group %s: %s", self._context.name, failures)
        return rebuilt_indexes
