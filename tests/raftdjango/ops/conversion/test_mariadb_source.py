"""`python -m raftdjango convert` moves a project from a real MariaDB server."""

import re

import pytest

from tests.raftdjango.ops.conversion import project

pytestmark = [pytest.mark.cluster, pytest.mark.needs("mariadbd")]


@pytest.fixture
def site(mariadb_site):
    return mariadb_site


def rejection(site):
    """Return the output of a conversion that must fail even if the user accepts changes."""
    output = site.convert("--accept-changes", status=1)
    assert "Traceback" not in output
    assert site.output_files() == []
    return output


def follow_advice(site, output):
    site.mariadb("".join(re.findall(r"ALTER TABLE .*;", output)))


def test_every_value_key_and_counter_is_copied(site):
    assert "SQLite keeps every value" in site.convert()
    expected = site.python(project.DESCRIBE)
    assert "Next keys: 5 2" in expected

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "new.sqlite3"}
    site.append("mysite/settings.py", f"DATABASES['default'] = {database}\n")
    assert site.python(project.DESCRIBE) == expected


def test_emoji_survive_a_connection_with_a_three_byte_character_set(site):
    site.append("mysite/settings.py", "DATABASES['default']['OPTIONS'] = {'charset': 'utf8mb3'}\n")
    site.mariadb("INSERT INTO shop_note (text) VALUES ('é 🙂')")
    site.convert()
    assert site.sqlite("SELECT text FROM shop_note") == [("é 🙂",)]


def test_system_versioned_tables_and_sequences_are_reported(site):
    site.mariadb("""
        CREATE SEQUENCE invoice_numbers;
        CREATE TABLE audit (id int) WITH SYSTEM VERSIONING;
        INSERT INTO audit VALUES (1);
        ALTER TABLE shop_note ADD SYSTEM VERSIONING;
        INSERT INTO shop_note (text) VALUES ('old');
        UPDATE shop_note SET text = 'new';
    """)
    differences, changes = site.convert("--accept-changes").split("changes or omits data:")
    assert "sequences are not copied: invoice_numbers." in differences
    assert "The table audit (1 row) is not copied" in changes
    assert "system-versioned tables is not copied: audit, shop_note." in changes
    assert site.sqlite("SELECT text FROM shop_note") == [("new",)]


def test_copied_tables_must_be_covered_by_the_snapshot(site):
    site.mariadb("""
        ALTER TABLE shop_note ENGINE=MyISAM ROW_FORMAT=FIXED;
        ALTER TABLE django_migrations ENGINE=Aria;
        CREATE TABLE legacy (id int) ENGINE=Aria;
    """)
    output = rejection(site)
    assert re.findall(r"(\w+) does not use InnoDB", output) == ["django_migrations", "shop_note"]
    follow_advice(site, output)
    assert "SQLite keeps every value" in site.convert()


def test_losing_the_snapshot_in_a_deadlock_is_an_error(site):
    site.mariadb("CREATE TABLE legacy (id int)")
    site.python("""
import threading, unittest
from django.db import OperationalError, connection
from raftdjango.ops.conversion.source import open_snapshot
from tests.support.waiting import wait_until

def execute(sql):
    return connection.cursor().execute(sql)

rename = "RENAME TABLE legacy TO old_legacy, shop_note TO old_note"
waiting = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'"
with unittest.TestCase().assertRaisesRegex(OperationalError, "Deadlock"):
    with open_snapshot("default") as source:
        source.count("shop_note")
        threading.Thread(target=execute, args=[rename]).start()
        wait_until(lambda: execute(waiting), "the rename to lock one table and wait for the other")
        source.count_if_readable("legacy")
""")


def test_single_precision_floats_neither_lose_nor_gain_digits(site):
    weights = [None, 0.0, 19.99, -1234.567, 16777215.0, 1000.00006, 1e-30, 3.4028233e38]
    site.mariadb("ALTER TABLE shop_item MODIFY weight FLOAT, MODIFY rating FLOAT(9, 2)")
    rows = ", ".join(f"({'NULL' if weight is None else weight}, 12345.67)" for weight in weights)
    site.mariadb(f"INSERT IGNORE INTO shop_item (weight, rating) VALUES {rows}")
    site.mariadb("UPDATE shop_item SET changed = now()")
    site.convert()
    copied = site.sqlite("SELECT weight, rating FROM shop_item WHERE id > 4 ORDER BY id")
    assert copied == [(weight, 12345.67) for weight in weights]


def test_times_outside_a_day_are_rejected(site):
    site.mariadb("""
        UPDATE shop_item SET time = ELT(id, '-00:00:00.000001', '24:00:00', '30:00:00');
        ALTER TABLE shop_tag ADD without_field TIME DEFAULT '30:00:00';
    """)
    output = rejection(site)
    assert "shop_item.time has a negative time or a time of 24 hours or more in 3 rows" in output
    assert "for example -00:00:00.000001." in output
    assert "shop_tag.without_field has a negative time or" in output

    site.mariadb("""
        UPDATE shop_item SET time = ELT(id, '00:00:00', '23:59:59.999999', NULL);
        ALTER TABLE shop_tag MODIFY without_field TEXT;
    """)
    site.convert("--accept-changes")
    times = site.sqlite("SELECT time FROM shop_item ORDER BY id")
    assert times == [("00:00:00",), ("23:59:59.999999",), (None,)]


def test_invalid_dates_are_rejected(site):
    site.mariadb("UPDATE shop_item SET day = '0000-00-00' WHERE id = 2")
    assert "shop.Item.day: 1 row cannot be stored" in rejection(site)


def test_counters_that_exceed_the_largest_key_are_rejected(site):
    unsigned = "MODIFY id BIGINT UNSIGNED AUTO_INCREMENT"
    site.mariadb(f"""
        ALTER TABLE shop_note {unsigned}, AUTO_INCREMENT={2**63 + 5};
        ALTER TABLE django_migrations {unsigned}, AUTO_INCREMENT={2**63};
    """)
    output = rejection(site)
    assert f"shop.Note.id: the next auto-increment key is {2**63 + 5}," in output
    assert f"Migration.id: the next auto-increment key is {2**63}," in output
    follow_advice(site, output)
    site.convert()
