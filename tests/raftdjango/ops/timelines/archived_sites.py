"""Sites with two databases that write to a shared archive."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from raftdjango.cli.commands import backup as backups
from raftdjango.cli.text.restore import SourcePrinter
from raftdjango.formats.archive.missing_writes import mark_as_watched
from raftdjango.formats.entries import Barrier, MigrationLock, Restore, WriteSet
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.timelines import local_cluster
from raftdjango.ops.timelines.resolver import Scope
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import at
from tests.raftdjango.ops.databases import stock_database
from tests.support.archive.writing import ArchivedDatabase

ALIASES = ("default", "other")
NOTE = "CREATE TABLE note (id integer PRIMARY KEY)"


class Site:
    """The two databases of a migrated site."""

    def __init__(self, directory, name, clock, *, has_marks=True, disk=""):
        self.directory = directory / (disk or name)
        self.databases = {}
        self.directory.mkdir()
        for number, alias in enumerate(ALIASES):
            ids = {"group": alias, "cluster_id": bytes.fromhex(f"{name}{number}" * 16)}
            self.databases[alias] = database = ArchivedDatabase(
                directory / "archive", self.directory / alias, time_ms=at(clock), **ids
            )
            database.apply(MigrationLock(b"holder", 10**9))
            self._write(database, NOTE, fence=b"holder")
            if number and has_marks:
                database.timeline.mark(self.databases["default"].timeline.cluster_id)
        self.names = {alias: database.timeline.name for alias, database in self.databases.items()}

    def _write(self, database, statement, time_ms=None, **options):
        write_set = WriteSet(database.applier.state.schema_version, (sql(statement),), **options)
        assert database.apply(write_set, time_ms=time_ms).is_applied
        database.flush()

    def use(self, clock, aliases=ALIASES):
        for alias in aliases:
            self._write(self.databases[alias], "INSERT INTO note VALUES (NULL)", at(clock))
        return self

    def fork(self, *aliases, clock=None):
        """Continue these databases in new timelines, as after a rollback of the disks."""
        for alias in aliases:
            database = self.databases[alias]
            old = database.timeline
            database.become(f"{old.cluster_id.hex()}-{old.number + 1}", clock and at(clock))
            for mark in old.marks():
                database.timeline.mark(mark)
            self.names = self.names | {alias: database.timeline.name}
        return self

    def start_fork(self, alias, clock):
        """Begin a timeline with an entry that writes nothing, as the node of an old disk does."""
        database = self.databases[alias]
        old = database.timeline
        database.timeline = database.archive.timeline(f"{old.cluster_id.hex()}-{old.number + 1}")
        database.idle(60)  # Entries with the same index and cluster time count as identical.
        database.apply(Barrier(), time_ms=at(clock))
        database.flush()
        database.base()
        mark_as_watched(database.timeline)
        for mark in old.marks():
            database.timeline.mark(mark)
        self.names = self.names | {alias: database.timeline.name}

    def restore(self, *aliases):
        for database in map(self.databases.get, aliases):
            file = stock_database(self.directory / f"file-{database.archive.group}", NOTE)
            database.applier.find_file = lambda digest, file=file: file
            database.apply(Restore(bytes(32))), database.flush(), database.base()
        return self


@pytest.fixture
def site(tmp_path, settings, monkeypatch):
    """A function that archives a site. With `is_here`, this machine belongs to that site."""
    settings.TIME_ZONE = "UTC"
    settings.RAFTDJANGO = {
        "ARCHIVE": tmp_path / "archive",
        "DATA_DIR": tmp_path / "raft",
        "NODES": {"n1": "http://127.0.0.1:1", "n2": "http://127.0.0.1:2"},
        "NODE_ID": "n1",
    }
    monkeypatch.setattr(backups, "backup_order", lambda: ALIASES)
    # These sites have no raftnode to wait for.
    monkeypatch.setattr(local_cluster, "STATUS_TIMEOUT_S", 0.01)

    def live_in(directory):
        monkeypatch.setattr(local_cluster, "database_path", directory.joinpath)

    live_in(tmp_path / "empty")
    with ExitStack() as stack:

        def site(name, clock, *, is_here=False, **options):
            made = Site(tmp_path, name, clock, **options)
            for database in made.databases.values():
                stack.enter_context(closing(database))
            if is_here:
                live_in(made.directory)
            return made

        yield site


def restored(timeline="", as_of="latest", scope=Scope.RESTORE_SITE):
    """Return the timelines that `restore --all --as-of latest` selects."""
    reader = SourceReader(Source(as_of=as_of, timeline=timeline), scope, ALIASES)
    results = {alias: {} for alias in ALIASES}
    for alias in ALIASES:
        with reader.open(alias, SourcePrinter(Dialog(), results)):
            pass
    return {alias: result["as_of"]["timeline"] for alias, result in results.items()}
