"""Cases that need a running node. Each function runs in a process of the site."""

import json
import random
import re
import resource
import sys
import time
from contextlib import nullcontext
from unittest import mock

import pytest
from django.core.files.base import ContentFile
from django.core.management import CommandError
from django.db import connection, transaction
from django.db.models import F
from django.test import override_settings

from raftdjango.archive import ArchiveError
from raftdjango.cli.text.rows import RowsPrinter
from raftdjango.ops.missing_rows import writing
from raftdjango.ops.missing_rows.values import ValuePlan
from raftdjango.ops.restore import rows
from raftdjango.storage import tables
from tests.raftdjango.ops.commands import raftctl
from tests.system.updates.commands import before, during_the_preview, run, undo_commands
from tests.system.updates.models import Book, Category, Product, Stock

stock = Stock.objects.order_by("code")


def sql(*statements):
    with connection.cursor() as cursor:
        return [cursor.execute(statement).fetchall() for statement in statements][-1]


def amounts():
    return list(stock.values_list("amount", flat=True))


def empty_the_stock():
    stock.delete()
    stock.bulk_create(Stock(str(number), amount=number) for number in range(1, 6))
    (command,) = undo_commands(lambda: stock.update(amount=0))
    return command


def a_write_just_before_the_commit_is_kept():
    command = empty_the_stock()
    with before(writing.ValueWriter, "_commit", lambda: stock.filter(code="2").update(amount=9)):
        assert "written since the preview: 1." in run(command)
    assert amounts() == [1, 9, 3, 4, 5]
    listing = "updates_stock '2': amount has since been changed to 9. Before the update, it was 2."
    assert listing in run(command, "--dry-run")


def a_write_that_the_commit_cannot_see_is_reported():
    def write_the_same_values():
        stock.filter(code="1").update(amount=0)
        stock.filter(code="2").delete()
        stock.create(code="2", amount=0)
        stock.filter(code="3").update(shelf=1)

    command = empty_the_stock()
    stock.filter(code="4").update(amount=0)
    writes = mock.Mock(side_effect=lambda: writes.call_count == 2 and write_the_same_values())
    with (
        mock.patch.object(writing, "UPDATED_ROWS_MAX", 1),
        before(writing.ValueWriter, "_commit", writes),
    ):
        result = json.loads(run(command, "--json"))
    assert result["late_writes"] == [
        "updates_stock '2': amount had been set to 0, and is now 2.",
        "updates_stock '1': amount had been set to 0, and is now 1.",
    ]


def an_interrupted_undo_can_be_repeated():
    command = empty_the_stock()
    with (
        mock.patch.object(writing, "UPDATED_ROWS_MAX", 2),
        before(writing.ValueWriter, "_commit", mock.Mock(side_effect=[None, KeyboardInterrupt])),
        pytest.raises(CommandError, match=r"at least 2 of 5 rows.*Run the command again"),
    ):
        run(command)
    stock.filter(code="5").update(amount=0)
    assert "Rows restored: 3." in run(command)
    assert "Nothing was changed" in run(command)
    assert amounts() == [1, 2, 3, 4, 0]


def an_interrupted_undo_reports_the_writes_that_it_has_replaced():
    def write_then_interrupt():
        if action.call_count > 1:
            raise KeyboardInterrupt
        stock.filter(code="5").update(amount=0)

    command = empty_the_stock()
    action = mock.Mock(side_effect=write_then_interrupt)
    with (
        mock.patch.object(writing, "UPDATED_ROWS_MAX", 2),
        mock.patch.object(RowsPrinter, "late_writes_replaced") as report,
        before(writing.ValueWriter, "_commit", action),
        pytest.raises(CommandError, match="at least 2 of 5 rows"),
    ):
        run(command)
    description = "updates_stock '5': amount had been set to 0, and is now 5."
    report.assert_called_once_with("default", [description])


def two_updates_are_undone_from_the_last_to_the_first():
    first = empty_the_stock()
    (second,) = undo_commands(lambda: stock.update(amount=F("amount") + 7))
    run(second)
    assert "add --include-rewritten" in run(first)
    assert amounts() == [0] * 5
    run(first, "--include-rewritten")
    assert amounts() == [1, 2, 3, 4, 5]


@override_settings(ALLOWED_HOSTS=[])
def the_advice_works_in_development():
    output = run(empty_the_stock())
    assert amounts() == [1, 2, 3, 4, 5]
    run(re.search(r"To undo .*run:\n(.*)", output)[1])
    assert amounts() == [0] * 5


def a_trigger_does_not_count_twice():
    sql(
        "CREATE TABLE totals (id integer PRIMARY KEY, total)",
        "INSERT INTO totals VALUES (1, 15)",
        "CREATE TRIGGER adds AFTER UPDATE OF amount ON updates_stock"
        " BEGIN UPDATE totals SET total = total + NEW.amount - OLD.amount; END",
    )
    try:
        command = empty_the_stock()
        with mock.patch.object(writing, "UPDATED_ROWS_MAX", 1):
            assert "triggers will fire, as they do for any other write: adds" in run(command)
        assert (amounts(), sql("SELECT total FROM totals")) == ([1, 2, 3, 4, 5], [(15,)])
    finally:
        sql("DROP TRIGGER adds", "DROP TABLE totals")


def unusual_names_and_values_return_exactly():
    table = '"100% {odd}.table"'
    values = ["1", "1.0", "'1'", "x'31'", "CAST(x'ff00' AS TEXT)", "NULL", "9e999"]
    sql(f'CREATE TABLE {table} (a, b, "%s.{{}}", PRIMARY KEY (b, a)) WITHOUT ROWID')
    sql(*(f"INSERT INTO {table} VALUES ({n}, x'00', {value})" for n, value in enumerate(values)))
    read = f'SELECT typeof("%s.{{}}"), hex("%s.{{}}") FROM {table} ORDER BY a'
    earlier = sql(read)
    (command,) = undo_commands(lambda: sql(f'UPDATE {table} SET "%s.{{}}" = 1'))
    assert "Rows restored: 6." in run(command)
    assert sql(read) == earlier


def a_conflict_changes_nothing_unless_it_is_skipped():
    Product.objects.all().delete()
    gone, kept = Category.objects.create(), Category.objects.create()
    for position, category in enumerate([gone, kept]):
        Product.objects.create(position=position, category=category)
    (command,) = undo_commands(lambda: Product.objects.update(category=None))
    for moment in (during_the_preview(gone.delete), nullcontext()):
        with moment, pytest.raises(CommandError, match=r"(?s)category does not exist.*--skip-conf"):
            run(command)
    assert not Product.objects.exclude(category=None)
    run(command, "--skip-conflicts")
    assert Product.objects.exclude(category=None).get().category == kept


def an_archive_that_is_behind_stops_the_undo():
    command = empty_the_stock()
    with (
        mock.patch.object(rows, "wait_for_archive", side_effect=[True, False]),
        mock.patch.object(rows, "contains_entry"),
        pytest.raises(CommandError, match="archive does not have the latest writes"),
    ):
        run(command)
    assert amounts() == [0] * 5


def a_failure_of_the_last_check_does_not_hide_the_restore():
    command = empty_the_stock()
    with mock.patch.object(ValuePlan, "late_writes", side_effect=ArchiveError("Unreachable.")):
        result = json.loads(run(command, "--json"))
    assert (result["rows"], result["late_writes"]) == (5, None)
    assert amounts() == [1, 2, 3, 4, 5]


def a_replaced_file_returns_with_its_name():
    tables.UNUSED_RETENTION_S = 0  # The contents must come from the archive.
    Product.objects.all().delete()
    Book.objects.create(position=0, cover=ContentFile(b"art", "cover"))
    storage = Book.cover.field.storage
    raftctl("history", "--database=files")  # Waits for the archive.
    (command,) = undo_commands(lambda: Book.objects.update(cover=""))
    storage.delete("cover")
    run(command)
    assert Book.objects.get().cover.read() == b"art"


def a_reused_file_name_stops_the_undo():
    Product.objects.all().delete()
    storage = Book.cover.field.storage
    book = Book.objects.create(position=0, cover="reused")
    storage.save("reused", ContentFile(b"saved after its row"))
    raftctl("history", "--database=files")  # Waits for the archive.
    (command,) = undo_commands(lambda: Book.objects.update(cover=""))
    assert "was replaced" not in run(command, "--dry-run")
    storage.delete("reused")
    storage.save("reused", ContentFile(b"of somebody else"))
    with pytest.raises(CommandError, match="The file reused was replaced at"):
        run(command)
    book.refresh_from_db()
    assert not book.cover


def later_writes(count):
    """Yield random row numbers, each with its later writes and its amount after the undo."""
    rng = random.Random(count)
    for number in rng.sample(range(count), 1000):
        yield rng.choice(
            [
                (number, [{"amount": -1}], -1),
                (number, [{"amount": -1}, {"amount": 0}], 0),
                (number, [{"amount": 0}], 0),
                (number, [{"shelf": 1}], number + 1),
            ]
        )


def prepare_many_rows(count):
    """Make a wrong update and some later writes, and print the command that undoes the update."""
    stock.delete()
    for start in range(0, count, 10_000):
        stock.bulk_create(Stock(f"{n:07}", amount=n + 1) for n in range(start, start + 10_000))
    (command,) = undo_commands(lambda: stock.update(amount=0))
    for number, writes, _ in later_writes(count):
        for values in writes:
            with transaction.atomic() if number % 2 else nullcontext():
                stock.filter(code=f"{number:07}").update(**values)
    sys.stdout.write(command)


def undo_many_rows(count, command):
    """Undo the update, and print the duration, the CPU time and the peak memory."""
    memory_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    started, cpu_started = time.monotonic(), time.process_time()
    run(command)
    figures = {
        "seconds": round(time.monotonic() - started),
        "cpu_seconds": round(time.process_time() - cpu_started),
        "start_mib": memory_kib // 1024,
        "peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024,
    }
    expected = [(number + 1, 0) for number in range(count)]
    for number, writes, amount in later_writes(count):
        expected[number] = amount, writes[0].get("shelf", 0)
    assert list(stock.values_list("amount", "shelf")) == expected
    sys.stdout.write(json.dumps(figures))
