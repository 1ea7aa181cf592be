"""A site with three databases and a virtual clock, on which tests run the real commands.

Only the copying of a live database and the installation of a restored file are replaced. Each
backup contains a label, from which a test learns what was restored.
"""

import json
import os
import shlex
import sqlite3
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import cache
from io import StringIO
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import InMemoryStorage, storages
from django.core.management import CommandError, call_command
from django.test import override_settings

from raftdjango.checks.storages import BACKEND
from raftdjango.management.commands.raftctl import Command
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.runs import names, record, selection
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.plan import Findings, ReplacementPlan
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.subcommands import backup_runs, backups, restoring
from raftdjango.ops.timelines.resolver import Scope

ALIASES = ["default", "other", "files"]
START = datetime(2025, 6, 1, 3, tzinfo=UTC).timestamp()
HOUR = 3600
DAY = 24 * HOUR


class Bucket(InMemoryStorage):
    def __init__(self):
        super().__init__(location="/bucket")
        self.downloads = Counter()

    def size(self, name):
        return super()._open(name).size

    def _open(self, name, mode="rb"):
        self.downloads[name] += name.endswith(".sqlite3")
        return super()._open(name, mode)


class Raftctl(Command):
    @staticmethod
    @cache  # Building the parser takes longer than most of these commands.
    def create_parser(program, name):
        return Command().create_parser(program, name)


class Site:
    def __init__(self, root, *, uses_bucket):
        self.root = root
        self.directory = root / "backups"
        self.directory.mkdir()
        self.uses_bucket = uses_bucket
        self.where = "bucket" if uses_bucket else str(self.directory)
        self.now = START
        self.node_id = "n1"
        self.cluster_id = b"\xaa" * 16
        self.migrated = "2025-01-01"
        self.label = ""
        self.failing = ()
        self.killed_at = None
        """The database during whose backup the process is killed."""
        self.written = []
        """The alias of each file that has been written, in order."""
        self.output = ""

    @property
    def bucket(self):
        return storages["bucket"]

    @property
    def series(self):
        return names.format_series("cluster", self.cluster_id)

    @contextmanager
    def installed(self):
        patch = mock.patch.object
        more_storages = {
            "bucket": {"BACKEND": f"{__name__}.Bucket"},
            "uploads": {"BACKEND": BACKEND},
        }
        replacements = [
            mock.patch.dict(settings.DATABASES, files=settings.DATABASES["other"]),
            override_settings(
                STORAGES=settings.STORAGES | more_storages,
                RAFTDJANGO={"BACKUPS": self.where, "DATA_DIR": self.root / "raft"},
                TIME_ZONE="UTC",
            ),
            patch(names, "time", SimpleNamespace(time_ns=lambda: int(self.now) * 10**9)),
            patch(record, "get_settings", lambda: self),
            patch(daily, "begin_restore"),
            patch(backups, "local_cluster_id", lambda: self.cluster_id),
            patch(backup_runs, "local_cluster_id", lambda: self.cluster_id),
            patch(restoring, "plan_restore", self._read_source),
            patch(restoring, "execute"),
        ]
        for module in (daily, backups):
            replacements += [
                patch(module, "database_path", self.root.joinpath),
                patch(module, "back_up", self._back_up),
                patch(module, "catch_up_for_backup", return_value=None),
                patch(module, "record_backup"),
            ]
        for module in (selection, backups):
            replacements.append(patch(module, "excludable_aliases", lambda: ["files"]))
        with ExitStack() as stack:
            for replacement in replacements:
                stack.enter_context(replacement)
            yield self

    def _back_up(self, database, target, progress, finish):
        self.now += 1
        if database.name in self.failing:
            raise OperationAborted("The disk is full.")
        if database.name == self.killed_at:
            raise KeyboardInterrupt
        self.written.append(database.name)
        target.write_bytes(self.content(self.label))
        finish(target)
        return 7

    def content(self, label):
        with closing(sqlite3.connect(":memory:")) as database:
            sql = "CREATE TABLE django_migrations AS SELECT ? AS name, ? AS applied"
            database.execute(sql, (label, self.migrated))
            database.execute(f"PRAGMA user_version = {len(self.written)}")
            return database.serialize()

    @contextmanager
    def _read_source(self, request, listener):
        aliases = request.source.aliases if request.all_databases else []
        reader = SourceReader(request.source, Scope.RESTORE_SITE, aliases)
        self.restored = []
        self.restored_order = []
        """For each restored file, how many files had been written before it."""
        for alias in aliases or [request.alias]:
            listener.database_started(alias)
            with reader.open(alias, listener) as file:
                uri = f"{file.path.as_uri()}?mode=ro"
                with closing(sqlite3.connect(uri, uri=True)) as backup:
                    self.restored += backup.execute("SELECT name FROM django_migrations").fetchone()
                    self.restored_order += backup.execute("PRAGMA user_version").fetchone()
        yield ReplacementPlan(
            databases=(),
            findings=Findings(),
            all_databases=True,
            overwrites_rows=False,
            timeout_s=1,
        )

    def raftctl(self, *arguments):
        out = StringIO()
        call_command(Raftctl(), *map(str, arguments), skip_checks=True, stdout=out, stderr=out)
        self.output = out.getvalue()
        return self.output

    @contextmanager
    def _backing_up(self, label, failing):
        self.label = label
        self.failing = failing
        errors = (OperationAborted, CommandError)
        with pytest.raises(errors, match="disk is full") if failing else ExitStack():
            yield

    def daily(self, label, failing=(), *, keep=14, retry_since=None):
        retry = retry_since and SimpleNamespace(since=retry_since, includes=lambda alias: True)
        destination = daily.open_destination(self.where)
        with self._backing_up(label, failing):
            daily.back_up_site(destination, keep, asked_by="", series=self.series, retry=retry)

    def manual(self, label, failing=()):
        """Run `backup --all` into the daily backups' directory, or beside them in the bucket."""
        where = [label, "--storage", "bucket"] if self.uses_bucket else [self.directory]
        with self._backing_up(label, failing):
            self.raftctl("backup", *where, "--all")

    def old_daily(self, label, aliases=ALIASES):
        """Write files as release 0.6 does."""
        run = names.format_run_name(self.now * 1000, self.series)
        for alias in aliases:
            self.now += 1
            own_time = names.format_run_name(self.now * 1000, self.series)
            self.old_file(f"{run}/{alias}" if self.uses_bucket else f"{alias}-{own_time}", label)

    def old_file(self, stem, label):
        if self.uses_bucket:
            self.bucket.save(f"{stem}.sqlite3", ContentFile(self.content(label)))
        else:
            path = self.directory / f"{stem}.sqlite3"
            path.write_bytes(self.content(label))
            os.utime(path, (self.now, self.now))

    def runs(self):
        return json.loads(self.raftctl("backups", "--json"))["runs"]

    def restore(self, *options, scope=("--all",)):
        """Return the label of each database's restored file."""
        where = [".", "--storage", "bucket"] if self.uses_bucket else [self.directory]
        self.raftctl("restore", *where, *scope, *options)
        return self.restored

    def alternatives(self, reason, *options):
        """Expect a restore to stop, and return what each of the advised commands restores."""
        with pytest.raises(CommandError, match=reason) as error:
            self.restore(*options)
        results = []
        for line in str(error.value).splitlines():
            if line.startswith("    "):
                arguments = shlex.split(line.partition(" raftctl ")[2])
                self.raftctl(*arguments)
                if arguments[0] == "restore":
                    results.append(self.restored)
        return results
