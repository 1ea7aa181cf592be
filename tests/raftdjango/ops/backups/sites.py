"""A site with three databases and a virtual clock, on which tests make and read backups.

Only the copying of a live database is replaced. Each backup contains a label, from which a test
learns what a restore would read.
"""

import json
import os
import sqlite3
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from io import StringIO
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings
from django.core.files.storage import storages
from django.core.management import call_command
from django.test import override_settings

from raftdjango.cli.commands import backups
from raftdjango.conf import STORAGE_BACKEND
from raftdjango.ops import site_databases
from raftdjango.ops.autobackup import daily, scheduler
from raftdjango.ops.backups import manifest, older_layouts
from raftdjango.ops.backups.backup import backup_order
from raftdjango.ops.backups.catalog import Catalog, ChoiceRequired, default_location
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.timelines.resolver import Scope
from tests.system.releases.shop.bucket import Bucket

ALIASES = ["default", "other", "files"]
START = datetime(2025, 6, 1, 3, tzinfo=UTC).timestamp()
HOUR = 3600
DAY = 24 * HOUR
in_directory = pytest.mark.parametrize("site", ["directory"], indirect=True)
in_bucket = pytest.mark.parametrize("site", ["bucket"], indirect=True)


def whole(*labels):
    return [[label] * 3 for label in labels]


@pytest.fixture(params=["directory", "bucket"])
def site(request, tmp_path):
    with Site(tmp_path, uses_bucket=request.param == "bucket").installed() as site:
        yield site


class CountingBucket(Bucket):
    def __init__(self, directory):
        super().__init__(directory)
        self.downloads = Counter()

    def _open(self, name, mode="rb"):
        self.downloads[name] += name.endswith(".sqlite3")
        return super()._open(name, mode)

    def delete(self, name):
        super().delete(name)
        if "/" in name:  # A bucket has no empty directories.
            with suppress(OSError):
                Path(self._files.path(name)).parent.rmdir()


class Site:
    def __init__(self, root, *, uses_bucket):
        self.root = root
        self.directory = root / "backups"
        """The files of the `BACKUPS` location, even if that is a bucket."""
        self.directory.mkdir()
        self.uses_bucket = uses_bucket
        self.where = "bucket" if uses_bucket else str(self.directory)
        self.now = START
        self.cluster_id = b"\xaa" * 16
        self.migrated = "2025-01-01"
        self.label = ""
        self.failing = ()
        self.on_copy = lambda alias: None
        """Called when a database has been copied, but not verified yet."""
        self.written = []
        """The alias of each file that has been written, in order."""

    @property
    def bucket(self):
        return storages["bucket"]

    @property
    def location(self):
        return daily.open_destination(self.where)

    @contextmanager
    def installed(self):
        patch = mock.patch.object
        more_storages = {
            "bucket": {
                "BACKEND": f"{__name__}.CountingBucket",
                "OPTIONS": {"directory": self.directory},
            },
            "uploads": {"BACKEND": STORAGE_BACKEND, "OPTIONS": {"database": "files"}},
        }
        replacements = [
            mock.patch.dict(settings.DATABASES, files=settings.DATABASES["other"]),
            override_settings(
                STORAGES=settings.STORAGES | more_storages,
                RAFTDJANGO={"BACKUPS": self.where, "DATA_DIR": self.root / "raft"},
                TIME_ZONE="UTC",
            ),
            patch(manifest, "time", SimpleNamespace(time_ns=lambda: int(self.now) * 10**9)),
            patch(scheduler, "wall_time", lambda: self.now),
            patch(daily, "wall_time", lambda: self.now),
            patch(manifest, "local_cluster_id", lambda: self.cluster_id),
            patch(backups, "local_cluster_id", lambda: self.cluster_id),
            patch(daily, "begin_restore"),
            patch(daily, "database_path", self.root.joinpath),
            patch(daily, "back_up", lambda database, path, _: self._copy(database.name, path)),
            patch(daily, "catch_up_for_backup", return_value=None),
            patch(daily, "check_not_diverged"),
            patch(daily, "record_backup"),
            patch(site_databases, "excludable_aliases", lambda: ["files"]),
        ]
        with ExitStack() as stack:
            for replacement in replacements:
                stack.enter_context(replacement)
            yield self

    def _copy(self, alias, path):
        self.now += 1
        if alias in self.failing:
            raise OperationAborted("The disk is full.")
        self.written.append(alias)
        path.write_bytes(self.content(self.label))
        self.on_copy(alias)
        return int(self.now * 1000)

    def content(self, label):
        with closing(sqlite3.connect(":memory:")) as database:
            sql = "CREATE TABLE django_migrations AS SELECT ? AS name, ? AS applied"
            database.execute(sql, (label, self.migrated))
            return database.serialize()

    def raftctl(self, *arguments):
        out = StringIO()
        call_command("raftctl", *map(str, arguments), "--skip-checks", stdout=out, stderr=out)
        return out.getvalue()

    # -- Making backups ----------------------------------------------------------------------------

    @contextmanager
    def _backing_up(self, label, failing):
        self.label = label
        self.failing = failing
        with pytest.raises(OperationAborted, match="disk is full") if failing else ExitStack():
            yield
        self.failing = ()

    def daily(self, label, failing=(), *, keep=14):
        with self._backing_up(label, failing):
            daily.back_up_site(self.location, self.cluster_id, keep, warn=pytest.fail)

    def manual(self, label, failing=()):
        """Make a backup in the daily backups' directory, or beside them in the bucket."""
        name = manifest.new_name("manual", self.cluster_id)
        directory = label if self.uses_bucket else ""
        with self._backing_up(label, failing):
            manifest.save_backup(self.location, directory, backup_order(), self._copy, name=name)

    def old_name(self, writer="cluster"):
        time = datetime.fromtimestamp(self.now, UTC)
        return f"{time:{manifest.TIME_FORMAT}}-{writer}-{manifest.short_id(self.cluster_id)}"

    def old_daily(self, label, aliases=ALIASES):
        """Write files as release 0.6 does."""
        run = self.old_name()
        for alias in aliases:
            self.now += 1
            self.old_file(
                f"{run}/{alias}" if self.uses_bucket else f"{alias}-{self.old_name()}", label
            )

    def old_file(self, stem, label):
        path = self.directory / f"{stem}.sqlite3"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(self.content(label))
        os.utime(path, (self.now, self.now))
        return path

    def old_run(self, label, aliases=ALIASES, *, run=None, order=ALIASES, node="n1"):
        """Write files as release 0.9 does. Pass the name of an earlier run to complete it."""
        run = run or self.old_name()
        for alias in aliases:
            self.now += 1
            stem = alias if "cluster" not in run else f"{alias}-{run}"
            path = self.old_file(f"{run}/{alias}" if self.uses_bucket else stem, label)
            record = {
                "run": {"name": run, "time_ms": manifest.time_of(run), "databases": order},
                "time_ms": int(self.now * 1000),
                "node": node,
                "migrations": [self.migrated] * 2,
            }
            line = json.dumps(record).encode() + b"\n"
            path.write_bytes(path.read_bytes() + older_layouts.MAGIC + line)
            if self.uses_bucket:
                path.with_suffix(".sqlite3.json").write_bytes(line)
        return run

    # -- Reading backups ---------------------------------------------------------------------------

    def backups(self):
        return Catalog.open(*default_location(None, None)).backups()

    def labels(self):
        """Return the label of each complete backup, oldest first."""
        complete = [backup for backup in self.backups() if not backup.missing(ALIASES)]
        return [self.restore(run=backup.name)[0] for backup in complete]

    def restore(self, **options):
        """Return the label of each file that a restore of the site reads."""
        directory, storage = default_location(None, None)
        source = Source(**{"file": directory, "storage": storage} | options)
        reader = SourceReader(source, Scope.RESTORE_SITE, source.aliases)
        self.listener = mock.Mock()
        labels = []
        for alias in source.aliases:
            with reader.open(alias, self.listener) as file:
                uri = f"{file.path.as_uri()}?mode=ro"
                with closing(sqlite3.connect(uri, uri=True)) as backup:
                    labels += backup.execute("SELECT name FROM django_migrations").fetchone()
        return labels

    def alternatives(self, reason, **options):
        """Expect a restore to stop, and return what each of the alternatives restores."""
        with pytest.raises(ChoiceRequired, match=reason) as error:
            self.restore(**options)
        return [self._follow(list(item.arguments)) for item in error.value.alternatives]

    def _follow(self, words):
        def values(option):
            return tuple(value for word, value in pairwise(words) if word == option)

        return self.restore(
            run=next(iter(values("--run")), None),
            newest_files="--newest-files" in words,
            excluded_aliases=values("--exclude"),
        )
