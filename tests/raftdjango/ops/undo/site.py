"""Gives the test databases an archive, so that an undo runs without a raftnode."""

from __future__ import annotations

import io
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from django.db import connections

from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.archive import Archive, Timeline, files
from raftdjango.formats.archive.writing import split_into_segments, write_base, write_segment
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.entries.origins import OriginKind, read_origin
from raftdjango.formats.sql.schema import database_path
from raftdjango.ops.history.changes import Change
from raftdjango.ops.history.collecting import ChangeBuilder, Undos
from raftdjango.ops.history.commits import is_commit
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.testing.cluster import InProcessCluster
from raftdjango.utils.files.locations import DirectoryLocation

SOMEONE_ELSE = "POST other/"
"""The name of a request that runs in the middle of another."""
APP = "tests.raftdjango.ops.undo.desk"
uses_desk = pytest.mark.django_db(
    transaction=True,
    databases=["default", "other"],
    available_apps=["django.contrib.contenttypes", "django.contrib.sessions", APP],
)


class Router:
    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "other" if model.__name__ == "Invoice" else "default"

    db_for_read = db_for_write

    def allow_relation(self, *objects: Any, **hints: Any) -> bool:
        return True


class Recorder:
    """Archives the entries of one test database."""

    def __init__(self, alias: str, directory: Path) -> None:
        connections[alias].ensure_connection()
        cluster = InProcessCluster.of(database_path(connections[alias].connection))
        self.applier = cluster.applier
        self.entries: list[FeedEntry] = []
        self._apply_batch = cluster.applier.apply_batch
        self._flushed = 0
        self._directory = directory
        self.database = cluster.connection
        archive = Archive(DirectoryLocation(directory), alias)
        self._timeline = archive.timeline(f"{bytes(16).hex()}-1")
        self.base()

    def base(self) -> None:
        self.timeline()
        state = self.applier.state
        self._last = FeedEntry(state.applied_index, 1, state.time_ms, _now_ms(), None)
        path = self._directory / "base"
        with closing(sqlite3.connect(path)) as copy:
            copy.execute("PRAGMA synchronous = OFF")
            self.database.backup(copy)
        with path.open("rb") as base:
            write_base(self._timeline, base, io.BytesIO(), entry=self._last, machine="n1")
        path.unlink()

    def apply_batch(self, entries: Any) -> Any:
        results = self._apply_batch(entries)
        now_ms = _now_ms()
        for entry, result in zip(entries, results, strict=True):
            self.entries.append(
                FeedEntry(
                    entry.index,
                    entry.term,
                    entry.time_ms,
                    now_ms,
                    entry.command,
                    result.recorded,
                )
            )
        return results

    def timeline(self) -> Timeline:
        # A named lock's thread may add entries meanwhile, and they belong to the next call.
        pending = self.entries[self._flushed :]
        for segment in split_into_segments(pending):
            after_ms = self._last.cluster_ms
            write_segment(
                self._timeline, segment, after_ms=after_ms, machine="n1", directory=files.RECENT
            )
            self._last = segment[-1]
        self._flushed += len(pending)
        self._timeline.refresh()
        return self._timeline


def _now_ms() -> int:
    """Return the time. No two calls get the same result, so it orders the commits."""
    start = time.time_ns() // 10**6
    while (now := time.time_ns() // 10**6) == start:
        pass
    return now


class Site:
    """Runs requests, and undoes them."""

    def __init__(self, recorders: dict[str, Recorder]) -> None:
        self.recorders = recorders
        self.last: Change
        """The change of the latest request or undo."""

    @contextmanager
    def recording(self) -> Iterator[None]:
        starts = {alias: len(recorder.entries) for alias, recorder in self.recorders.items()}
        yield
        builder = ChangeBuilder()
        commits = [
            (alias, entry)
            for alias, recorder in self.recorders.items()
            for entry in recorder.entries[starts[alias] :]
            if is_commit(entry)
        ]
        for alias, entry in commits:
            origin = read_origin(entry.command)
            if origin.name != SOMEONE_ELSE:
                builder.add(alias, entry, origin)
        if commits:
            self.last = builder.build(Undos(), {}, is_whole=True)

    @contextmanager
    def request(self) -> Iterator[None]:
        with self.recording(), originating(OriginKind.REQUEST, "POST test/"):
            yield

    def run(self, *functions: Callable[[], object]) -> Change:
        """Call some functions in one request."""
        with self.request():
            for function in functions:
                function()
        return self.last

    def sql(self, *statements: str) -> Change:
        with self.request():
            for statement in statements:
                query(statement)
        return self.last

    def conflicts(self, *changes: Change, models: tuple[str, ...] = ()) -> list[tuple[Any, ...]]:
        """Return the model, key and reason of each conflict."""
        with plan_undo(changes, models) as plan:
            return [
                (item.row.table.removeprefix("desk_"), *item.row.key, item.reason.value)
                for item in plan.conflicts()
            ]

    def undo(self, *changes: Change, models: tuple[str, ...] = (), skip: bool = False) -> Any:
        """Undo some changes, and return the counts. Conflicts are an error unless skipped."""
        with self.recording(), plan_undo(changes, models) as plan:
            assert skip or list(plan.conflicts()) == []
            return plan.apply(skip_conflicts=skip).counts


def query(sql: str) -> list[Any]:
    with connections["default"].cursor() as cursor:
        return cursor.execute(sql).fetchall()


def dump() -> dict[str, list[Any]]:
    tables = connections["default"].introspection.table_names()
    return {name: query(f"SELECT * FROM {name} ORDER BY 1") for name in tables if "desk_" in name}
