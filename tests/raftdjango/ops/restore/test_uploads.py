"""The plan of a full restore finds the rows without their files, and fetches what is theirs."""

import hashlib
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import models
from django.test.utils import isolate_apps

from raftdjango.ops.backups.manifest import TIME_FORMAT
from raftdjango.ops.restore import nearby_uploads, uploads
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import Origin
from raftdjango.storage import ReplicatedStorage
from raftdjango.storage.tables import SCHEMA
from tests.raftdjango.ops.databases import rows

SITE = "0a0b0c0d"
NOW_S = 1_800_000_000
DAY_S = 86_400


def database(path, rows=None, files=(), modified=NOW_S - 60):
    """Create a database with these files, and with rows that refer to these names.

    A row's primary key is its file's name, unless `rows` is a dictionary by primary key.
    """
    rows = files if rows is None else rows
    rows = rows.items() if isinstance(rows, dict) else zip(rows, rows, strict=True)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.executescript(";".join([*SCHEMA, "CREATE TABLE shop_invoice (id, pdf)"]))
        connection.executemany("INSERT INTO shop_invoice VALUES (?, ?)", rows)
        for name in files:
            data = f"{name} in {path.name}".encode()
            content = f"{path.name} {name}"
            sha256 = hashlib.sha256(data).hexdigest()
            connection.execute("INSERT INTO raft_file_piece VALUES (?, 0, ?)", (content, data))
            connection.execute(
                "INSERT INTO raft_file VALUES ('default', ?, ?, ?, ?, 0, ?)",
                (name, content, len(data), sha256, modified),
            )
    return path


@pytest.fixture
def site(tmp_path, monkeypatch):
    with isolate_apps():

        class Invoice(models.Model):
            pdf = models.FileField(storage=ReplicatedStorage(database="default"))
            added_later = models.FileField(storage=ReplicatedStorage(database="default"))

            class Meta:
                app_label = "shop"

    monkeypatch.setattr(uploads, "apps", SimpleNamespace(get_models=lambda: [Invoice]))
    monkeypatch.setattr(uploads, "database_path", lambda alias: tmp_path / f"current-{alias}")
    monkeypatch.setattr(nearby_uploads, "local_cluster_id", lambda: bytes.fromhex(SITE))

    def backup(days, cluster=SITE, **contents):
        run = f"{datetime.fromtimestamp(NOW_S + days * DAY_S, UTC):{TIME_FORMAT}}-cluster-{cluster}"
        return database(tmp_path / f"default-{run}.sqlite3", **contents)

    def check(cluster=SITE, **contents):
        prepared = database(tmp_path / "prepared", **contents)
        origin = Origin(Source(), NOW_S * 1000, cluster, directory=str(tmp_path))
        report = uploads.check_uploads(
            {"default": prepared}, {"default": origin}, mock.Mock(), has_current_data=True
        )
        sql = "SELECT name, data FROM raft_file JOIN raft_file_piece USING (content)"
        return report, {name: data.decode() for name, data in rows(prepared, sql)}

    def current(**contents):
        return database(tmp_path / "current-default", **contents)

    return SimpleNamespace(backup=backup, check=check, current=current)


def test_rows_without_a_file_are_counted(site):
    names = ["a", "./a", "", None, "b", "b", "../c", b"\xff"]
    report, _ = site.check(rows=names, files=["a"])
    assert report.as_json() == {
        "fetched": [],
        "missing": [
            {"name": name, "field": "shop.Invoice.pdf", "rows": count}
            for name, count in [("../c", 1), ("b", 2), ("\N{REPLACEMENT CHARACTER}", 1)]
        ],
    }


def test_files_come_from_the_current_database_and_the_neighboring_backups(site):
    site.current(files=["current"])
    later = site.backup(1, files=["current", "later"])
    earlier = site.backup(-1, files=["later", "earlier"])
    site.backup(-2, files=["long ago"])
    report, files = site.check(rows=["current", "later", "earlier", "long ago"])
    assert files == {
        "current": "current in current-default",
        "later": f"later in {later.name}",
        "earlier": f"earlier in {earlier.name}",
    }
    assert [item.name for item in report.missing] == ["long ago"]
    assert len(report.fetched) == 3


def test_a_later_file_with_the_same_name_is_not_taken(site):
    site.current(files=["cv.pdf"], modified=NOW_S + 60)
    site.backup(1, files=["cv.pdf"], modified=NOW_S + 60)
    report, files = site.check(rows=["cv.pdf"])
    assert (len(report.missing), files) == (1, {})


def test_the_file_of_another_row_is_not_taken(site):
    site.current(rows={"bob": "cv.pdf"}, files=["cv.pdf"])
    site.backup(-1, rows={"carol": "cv.pdf"}, files=["cv.pdf"])
    report, files = site.check(rows={"alice": "cv.pdf"})
    assert (len(report.missing), files) == (1, {})


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param("+-900 --800", 1, id="deleted before its row"),
        pytest.param("+-900 --800 +-700 --600", 3, id="the name had an earlier owner"),
        pytest.param("--800 +2000", 0, id="the name was reused later"),
        pytest.param("--800 +50", None, id="reused at once, or a clock was ahead"),
        pytest.param("+50 -900", 1, id="a clock was ahead"),
        pytest.param("-50 +900", 0, id="deleted while the backup was being made"),
        pytest.param("+-50 -50 +900", 1, id="stored after the backup of the uploads"),
    ],
)
def test_the_archive_supplies_the_version_that_the_rows_meant(events, expected):
    """An event is + for a save or - for a deletion, followed by its time relative to the rows."""
    history = [
        nearby_uploads.FileEvent(100 + number, int(event[1:]), event[0] == "-", event[0] == "+")
        for number, event in enumerate(events.split(), start=1)
    ]
    index = nearby_uploads.choose_version(history, rows_time_ms=0)
    assert index == (None if expected is None else 100 + expected)


@pytest.mark.parametrize("cluster", ["ffffffff", ""])
def test_the_files_of_another_site_are_not_taken(site, cluster):
    site.current(files=["cv.pdf"])
    site.backup(-1, files=["cv.pdf"])
    report, files = site.check(cluster, rows=["cv.pdf"])
    assert (len(report.missing), files) == (1, {})


def test_a_file_that_is_missing_today_too_stays_erased(site):
    site.current(rows=["erased"])
    site.backup(-1, files=["erased"])
    report, files = site.check(rows=["erased", "lost"])
    assert ([item.name for item in report.missing], files) == (["lost", "erased"], {})


def test_corrupt_backups_do_not_prevent_the_restore(site):
    site.backup(1).write_bytes(b"not a database" * 100)
    with closing(sqlite3.connect(site.backup(-1, files=["a", "b"]))) as backup, backup:
        backup.execute("UPDATE raft_file_piece SET data = x'00' WHERE content LIKE '% a'")
    report, files = site.check(rows=["a", "b"])
    assert ([item.name for item in report.missing], list(files)) == (["a"], ["b"])
    assert report.errors == ["file is not a database"]
