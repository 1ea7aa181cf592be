"""`python -m raftdjango convert` also reads SQLite, so these tests need no database server."""

import sqlite3
from contextlib import closing

import pytest

from tests.raftdjango.ops.conversion import project

pytestmark = pytest.mark.cluster


def test_every_value_key_and_counter_is_copied(sqlite_site):
    output = sqlite_site.convert()
    assert "SQLite keeps every value" in output
    assert "behaves differently" not in output
    expected = sqlite_site.python(project.DESCRIBE)
    assert "Next keys: 5 2" in expected

    sqlite_site.append(
        "mysite/settings.py", "DATABASES['default'].update(NAME='new.sqlite3', TIME_ZONE=None)\n"
    )
    assert sqlite_site.python(project.DESCRIBE) == expected


def test_dates_that_the_driver_reads_as_null_need_consent(sqlite_site):
    with closing(sqlite3.connect(sqlite_site.directory / "old.sqlite3")) as source:
        source.executescript("UPDATE shop_item SET day = 'unknown' WHERE id = 2")
    output = sqlite_site.convert(status=1)
    assert "shop.Item.day: an invalid date" in output
    assert "becomes NULL in 1 row." in output
    assert sqlite_site.output_files() == []

    sqlite_site.convert("--accept-changes")
    assert sqlite_site.sqlite("SELECT day FROM shop_item WHERE id = 2") == [(None,)]
