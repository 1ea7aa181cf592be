"""`python -m raftdjango convert` moves a project from a real PostgreSQL server."""

import re

import pytest

from tests.raftdjango.ops.conversion import project
from tests.system.recipes.page import Page

pytestmark = [pytest.mark.cluster, pytest.mark.needs("initdb")]


def test_the_guide_moves_every_value_key_and_sequence(site):
    page = Page("guides/from-postgresql.md")
    assert "SQLite keeps every value" in site.run(page.take("--dry-run"))
    assert not list(site.directory.glob("*.sqlite3*"))
    site.run(page.take("--settings mysite.settings\n"))
    assert (site.directory / "converted.sqlite3").stat().st_mode & 0o777 == 0o600
    expected = site.python(project.DESCRIBE)
    assert "678901" in expected
    assert "Next keys: 5 2" in expected

    site.append("mysite/settings.py", page.take("configure("))
    assert "Applying shop" not in site.run(page.take("raftdjango adopt"))
    assert site.python(project.DESCRIBE) == expected
    assert "already uses raftdjango" in site.convert(status=1)


def test_changed_and_omitted_data_needs_consent(site):
    site.postgresql("""
        CREATE TABLE legacy AS SELECT generate_series(1, 3) AS id;
        CREATE SCHEMA tenant CREATE TABLE orders (id int);
        CREATE VIEW names AS SELECT name FROM shop_item;
        CREATE SEQUENCE invoice_numbers;
        CREATE TRIGGER quiet BEFORE UPDATE ON shop_note
            FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
        CREATE UNIQUE INDEX by_hand ON shop_note (text);
        ALTER TABLE shop_tag ADD extra int DEFAULT 1;
        UPDATE shop_item SET price = 1234567890.12345678 WHERE id > 1;
        UPDATE shop_item SET weight = 'NaN', data = '[0.12345678901234567890123]' WHERE id = 1;
    """)
    output = site.convert(status=1)
    differences, changes = output.split("The copy changes or omits data:")
    assert re.findall(r"constraint (\w+) is not", differences) == ["deferred_name", "by_hand"]
    assert "shop.Item.price has max_digits=20" in differences
    assert "order of their keys: shop.Item.data" in differences
    assert re.findall(r"not copied: (.*)\.", differences) == ["names", "quiet", "invoice_numbers"]
    expected_changes = [
        "legacy (3 rows)",
        "tenant.orders",
        "shop_tag.extra (1 value)",
        "weight: SQLite changes the value in 1 row. For example, nan (id=1) becomes NULL",
        "2 rows. For example, 1234567890.12345678 (id=2) becomes 1234567890.12346000",
    ]
    for expected, line in zip(expected_changes, changes.split("  * ")[1:], strict=True):
        assert expected in line
    assert site.output_files() == []

    assert "--accept-changes" in changes
    site.convert("--accept-changes")
    assert site.output_files() == ["new.sqlite3"]
    assert "already exists" in site.convert("--accept-changes", status=1)


def test_values_that_would_break_the_site_cannot_be_accepted(site):
    site.postgresql("""
        UPDATE shop_item SET price = 'NaN' WHERE id = 1;
        UPDATE shop_item SET price = 999999999999.99999999 WHERE id = 2;
        UPDATE shop_item SET rating = 'NaN' WHERE id = 3;
    """)
    output = site.convert("--accept-changes", status=1)
    assert "shop.Item.price: 2 rows cannot be stored" in output
    assert "shop.Item.rating: 1 row cannot be stored" in output
    assert site.output_files() == []

    site.postgresql("UPDATE shop_item SET price = 1, rating = 1, day = 'infinity'")
    assert "cannot read the table shop_item" in site.convert("--dry-run", status=1)


def test_a_dangling_foreign_key_is_rejected(site):
    site.postgresql("SET session_replication_role = replica; UPDATE shop_line SET item_id = 9")
    assert "shop_line has 1 reference to rows that are missing" in site.convert(status=1)
    assert site.output_files() == []


@pytest.mark.slow
def test_the_advice_for_unapplied_and_unportable_migrations_works(site):
    statement = 'schema_editor.execute("ALTER SEQUENCE shop_note_id_seq RESTART WITH 50")'
    site.write_migration(statement)
    output = site.convert(status=1)
    assert "unapplied migrations: shop.0002_data" in output
    site.run(re.search(r"python manage.py migrate.*", output)[0])

    output = site.convert(status=1)
    assert "The migration shop.0002_data fails on SQLite" in output
    assert "shop/migrations/0002_data.py, line 5" in output
    condition = re.search(r"'(if .*:)'", output)[1]
    site.write_migration(f"{condition} {statement}")
    site.convert()
    assert site.sqlite("SELECT seq FROM sqlite_sequence WHERE name = 'shop_note'") == [(49,)]


def test_unsupported_and_unmigrated_fields_are_named(site):
    site.append("shop/models.py", "Note.add_to_class('size', models.IntegerField())\n")
    assert "shop.Note.size is missing" in site.convert(status=1)
    site.append(
        "shop/models.py",
        "from django.contrib.postgres.fields import ArrayField\n"
        "Note.add_to_class('sizes', ArrayField(models.IntegerField()))\n",
    )
    assert "shop.Note.sizes: SQLite does not support ArrayField" in site.convert(status=1)


def test_migrations_cannot_reach_the_live_site(site):
    site.append(
        "mysite/settings.py",
        "DATABASES['other'] = {**DATABASES['default'], 'AUTOCOMMIT': False}\n"
        "from django.db import connection; connection.vendor\n",
    )
    site.add_applied_migration(f"""
        import io, socket, unittest
        from django.core.cache import cache
        from django.core.files.storage import default_storage
        apps.get_model("shop", "Note").objects.create()
        apps.get_model("shop", "Note").objects.using("other").create()
        cache.set("key", 1)
        default_storage.save("file", io.BytesIO())
        with unittest.TestCase().assertRaises(PermissionError):
            socket.create_connection(("127.0.0.1", {site.port}))
    """)
    assert "adopt new.sqlite3 --database other" in site.convert("--database other")
    assert site.postgresql("SELECT * FROM shop_note") == []
    assert site.sqlite("SELECT * FROM shop_note") == []
    assert list(site.directory.glob("cache/*")) == []
    assert list(site.directory.glob("media/*")) == []


def test_triggers_fill_full_text_indexes_but_do_not_repeat_other_changes(site):
    site.add_applied_migration("""
        trigger = "CREATE TRIGGER {0}_insert AFTER INSERT ON shop_item BEGIN {1}; END"
        schema_editor.execute("CREATE VIRTUAL TABLE words USING fts5(name)")
        schema_editor.execute(trigger.format("search", "INSERT INTO words VALUES (new.name)"))
        schema_editor.execute(trigger.format("count", "UPDATE shop_item SET stock = stock + 1"))
    """)
    site.convert()
    assert site.sqlite("SELECT name FROM words('book')") == [("book",)]
    assert site.sqlite("SELECT count(*) FROM sqlite_master WHERE type = 'trigger'") == [(2,)]


def test_rows_are_streamed_from_one_snapshot(site):
    site.postgresql(
        "INSERT INTO shop_note (text) SELECT repeat('x', 1000000) FROM generate_series(1, 100)"
    )
    output = site.python("""
import pathlib, re, psycopg
from raftdjango.ops.conversion import copy_to_sqlite

def delete_notes(message):
    with psycopg.connect() as connection:
        connection.execute("DELETE FROM shop_note")

def peak_kilobytes():
    return int(re.search(r"VmHWM:(.*)kB", pathlib.Path("/proc/self/status").read_text())[1])

before = peak_kilobytes()
copy_to_sqlite("default", pathlib.Path("new.sqlite3"), delete_notes)
print(peak_kilobytes() - before)
""")
    assert site.sqlite("SELECT count(*) FROM shop_note") == [(100,)]
    assert int(output) < 90_000


def test_wrong_arguments_are_explained(site):
    assert "Choose from: default." in site.convert("--database typo", status=1)
    assert "check --settings" in site.convert("--settings typo", status=1)
    site.database = "typo"
    assert "The database 'default' could not be read" in site.convert(status=1)


@pytest.mark.slow
def test_the_guide_imports_a_fixture_that_is_too_large_for_the_cluster(site):
    page = Page("guides/from-postgresql.md")
    site.postgresql("""
        INSERT INTO shop_note (text) SELECT repeat('x', 100000) FROM generate_series(1, 20);
        UPDATE shop_item SET price = 1234567890.12345678 WHERE id > 1;
    """)
    site.run("python manage.py dumpdata --all shop.Note shop.Item shop.Tag -o data.json")
    site.append("mysite/settings.py", "RAFTDJANGO = {'TRANSACTION_BYTES_MAX': 2**20}\n")
    site.append("mysite/settings.py", page.take("configure("))
    site.run("python manage.py migrate --skip-checks")
    output = site.run("python manage.py loaddata data.json", status=1)
    assert "Traceback" not in output
    heading = re.search(r"described under '(.*?)'", output)[1]
    assert f"## {heading}" in page.text

    site.append("mysite/plain.py", page.take("from .settings"))
    output = site.run(page.take("loaddata"))
    assert "SQLite rounded 2 of the values of shop.Item.price" in output
    assert "1234567890.12345678 (pk=2) became 1234567890.12346000" in output
    site.run(page.take("raftdjango adopt").replace("adopt", "adopt --yes"))
    assert site.python("from shop.models import Note; print(Note.objects.count())") == "20\n"


def test_a_copy_with_rejected_rows_is_discarded(site):
    site.postgresql("""
        ALTER TABLE shop_item DROP CONSTRAINT small_stock;
        UPDATE shop_item SET stock = 100 WHERE id = 3;
    """)
    output = site.python("""
import pathlib
from raftdjango.ops.conversion import copy_to_sqlite
try:
    copy_to_sqlite("default", pathlib.Path("new.sqlite3"), print)
except Exception as error:
    print(error)
""")
    assert "shop.Item: 1 row cannot be stored" in output
    assert "the row with id=3" in output
    assert site.output_files() == []


def test_rows_that_a_trigger_deletes_from_the_copy_are_noticed(site):
    site.add_applied_migration("""
        schema_editor.execute("CREATE VIRTUAL TABLE words USING fts5(name)")
        schema_editor.execute(
            "CREATE TRIGGER prune AFTER INSERT ON shop_item BEGIN "
            "INSERT INTO words VALUES (new.name); DELETE FROM shop_item WHERE id = 3; END"
        )
    """)
    assert "shop_item has 3 rows, but its copy has 2" in site.convert("--accept-changes", status=1)
    assert site.output_files() == []


def test_a_model_without_a_table_on_sqlite_cannot_be_omitted(site):
    site.add_applied_migration('schema_editor.execute("DROP TABLE shop_line")')
    assert "shop.Line is missing" in site.convert("--accept-changes", status=1)
    assert site.output_files() == []
