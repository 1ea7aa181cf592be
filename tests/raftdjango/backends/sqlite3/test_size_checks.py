"""A transaction fails as soon as it is too large, and a smaller one needs little memory."""

from __future__ import annotations

import cProfile
import itertools
import json
import math
import signal
import sqlite3
import tempfile
from contextlib import closing, suppress

import pytest
from django.core.management import call_command
from django.db import DataError, IntegrityError, connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import history, large_changes, parameters, size_checks
from raftdjango.backends.sqlite3.capture import triggers
from raftdjango.backends.sqlite3.capture.journal import changed_rows
from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
from raftdjango.exceptions import TransactionConflict, TransactionTooLarge
from raftdjango.formats.entries import Command, encode_command
from raftdjango.testing.cluster import InProcessClient
from raftdjango.utils.files.temporary import DIRECTORY_VARIABLES
from tests.support.backend.blind_support import committed
from tests.support.backend.block_support import INSERT, create, meanwhile, names
from tests.support.backend.helpers import raw
from tests.support.backend.models import Account, Booking, Reading, Tag
from tests.support.flushing import drop_tables
from tests.support.memory import allocating_less_than

pytestmark = [pytest.mark.extended, committed]

LIMIT = 64 * 1024
NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < %s)"


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", LIMIT)


@pytest.fixture
def counted():
    """The arguments of all calls of the SQL function `counted()`, which returns its argument."""
    calls = []
    connection.ensure_connection()
    connection.connection.create_function("counted", 1, lambda value: calls.append(value) or value)
    yield calls
    connection.close()


@pytest.fixture
def tree():
    """A table whose rows refer to each other, with actions that SQLite carries out."""
    raw(
        "CREATE TABLE tree (id INTEGER PRIMARY KEY, note TEXT,"
        " parent INTEGER REFERENCES tree ON UPDATE CASCADE ON DELETE CASCADE)"
    )
    raw("CREATE INDEX tree_parent ON tree (parent)")
    yield
    drop_tables("tree")


def insert_texts(rows, text="hex(zeroblob(50))"):
    raw(f"{NUMBERS} INSERT INTO backend_reading (text) SELECT {text} FROM n", [rows])


def select(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


def journal_bytes():
    return select("PRAGMA temp.page_count")[0][0] * select("PRAGMA temp.page_size")[0][0]


@pytest.mark.parametrize("block", [transaction.atomic, suppress])
@pytest.mark.parametrize("size", [100, 10_000])
def test_one_statement_is_stopped_at_the_limit(counted, block, size):
    insert_texts(3000, "NULL")
    with pytest.raises(TransactionTooLarge, match=r"transaction exceeds.*65,536"), block():
        raw(f"UPDATE backend_reading SET text = hex(zeroblob({size // 2})) || counted(id)")
    assert LIMIT * 0.8 < len(counted) * (size + 25) < LIMIT * 2
    assert not Reading.objects.filter(text__isnull=False).exists()


@pytest.mark.parametrize(
    "sql",
    [
        "{with_} INSERT INTO backend_reading (text, number) SELECT {text}, i FROM n",
        "replace into main.backend_reading(text) {with_} select {text} from n; -- so many",
        'INSERT INTO "backend_tag" {with_} SELECT i || {text} FROM n RETURNING 1',
    ],
)
def test_a_query_is_stopped_before_sqlite_has_gathered_its_rows(sql):
    sql = sql.format(with_=NUMBERS, text="hex(zeroblob(500))")
    steps = []
    connection.ensure_connection()
    connection.connection.set_progress_handler(lambda: steps.append(1), 1000)
    with pytest.raises(TransactionTooLarge):
        raw(sql, [50_000])
    assert len(steps) < 50


@pytest.mark.parametrize(
    "sql", ["INSERT OR IGNORE INTO {}", "INSERT INTO {} WHERE true ON CONFLICT DO NOTHING"]
)
def test_rows_that_are_ignored_do_not_count(sql):
    raw(sql.format(f"backend_tag {NUMBERS} SELECT hex(zeroblob(500)) FROM n"), [1000])
    assert Tag.objects.count() == 1


@pytest.mark.usefixtures("tree")
def test_an_update_that_sqlite_may_cascade_is_stopped_too(counted):
    raw(f"{NUMBERS} INSERT INTO tree SELECT i, '', NULL FROM n", [5000])
    with pytest.raises(TransactionTooLarge):
        raw("UPDATE tree SET note = hex(zeroblob(50)) || counted(id)")
    assert len(counted) * 100 < LIMIT * 2


def test_statements_that_every_node_executes_count_too():
    done = 0
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        raw("CREATE VIRTUAL TABLE search USING fts5 (text)")
        for done in range(1000):
            raw("INSERT INTO search VALUES (%s)", [str(done) * 1000])
    assert done < 60


@pytest.mark.parametrize("inner", [transaction.atomic, suppress])
def test_transaction_that_catches_the_size_error_commits_nothing(inner):
    rejected = []
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        create("before")
        for number in range(20):
            try:
                with inner():
                    Reading.objects.create(text="x" * 10_000)
            except TransactionTooLarge:
                rejected.append(number)
        assert not connection.replication.has_write_lock
    assert 6 <= rejected[0] <= 8
    assert rejected == list(range(rejected[0], 20))
    assert not Reading.objects.exists()
    create("after")
    assert names() == ["after"]


@pytest.mark.parametrize("block", [transaction.atomic, suppress])
def test_huge_value_is_rejected_before_it_is_copied(block):
    value = b"x" * 5_000_000
    reading = Reading.objects.create()
    for write in (Reading.objects.create, Reading.objects.filter(pk=reading.pk).update):
        with allocating_less_than(1_000_000), pytest.raises(TransactionTooLarge), block():
            write(data=value)


def test_a_huge_value_that_is_stored_can_be_saved_unchanged(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(InProcessClient, "transaction_bytes_max", 10 * LIMIT)
        reading = Reading.objects.create(text="x" * 2 * LIMIT)
    reading.number = 1
    with transaction.atomic():
        reading.save()
    assert Reading.objects.get().number == 1


@pytest.fixture
def _little_memory(monkeypatch):
    monkeypatch.setattr(size_checks, "value_bytes_max", lambda: 4 * LIMIT)


@pytest.mark.usefixtures("_little_memory", "tree")
@pytest.mark.parametrize("block", [transaction.atomic, suppress])
@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE tree SET note = {}",
        "INSERT INTO tree (note) VALUES ({})",
        "INSERT INTO tree (note) SELECT {}",
        "WITH v(a) AS (SELECT {}) INSERT OR IGNORE INTO tree (note) SELECT a FROM v",
        "INSERT INTO tree (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET note = {}",
        "UPDATE backend_reading SET number = 1",
    ],
)
def test_a_computed_value_that_would_exhaust_the_memory_is_never_built(counted, block, sql):
    value = "counted(hex(zeroblob(5000000)))"
    raw("INSERT INTO tree (id) VALUES (1)")
    Reading.objects.create()
    raw(
        "CREATE TRIGGER grow AFTER UPDATE ON backend_reading"
        " BEGIN UPDATE tree SET note = hex(zeroblob(5000000)); END"
    )
    try:
        with pytest.raises(TransactionTooLarge, match="more than 262,144 bytes"), block():
            raw(sql.format(value))
    finally:
        raw("DROP TRIGGER grow")
    assert not counted
    assert select("SELECT id, note FROM tree") == [(1, None)]
    assert select(f"SELECT length({value})") == [(10_000_000,)]


@pytest.mark.usefixtures("_little_memory")
def test_large_parameter_of_raw_sql_is_rejected_before_it_is_copied():
    with pytest.raises(TransactionTooLarge, match="more than 262,144 bytes"):
        raw("insert into backend_reading (text) values (%s)", ["x" * 5 * LIMIT])


@pytest.mark.usefixtures("_little_memory", "tree")
@pytest.mark.parametrize("expression", ["length({})", "substr({}, 1, 5)"])
def test_a_large_intermediate_value_that_fits_in_memory_works_as_on_sqlite(expression):
    query = f"SELECT {expression.format(f'hex(zeroblob({LIMIT}))')} || ''"
    raw(f"INSERT INTO tree (note) {query}")
    with closing(sqlite3.connect(":memory:")) as stock:
        assert select("SELECT note FROM tree") == stock.execute(query).fetchall()


@pytest.mark.usefixtures("_little_memory", "tree")
def test_a_huge_row_can_be_copied_by_a_rebuild_and_can_be_deleted():
    with connection.replication.as_statements():
        raw("INSERT INTO tree (note) VALUES (hex(zeroblob(500000)))")
    raw("DELETE FROM tree WHERE length(note) = 1000000")
    assert not select("SELECT id FROM tree")


@pytest.mark.usefixtures("_little_memory")
def test_a_length_limit_that_the_project_has_set_raises_sqlites_error():
    connection.ensure_connection()
    connection.connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, LIMIT)
    try:
        with pytest.raises(DataError, match="too big"):
            insert_texts(1, f"hex(zeroblob({LIMIT}))")
    finally:
        connection.close()


@pytest.fixture
def always_captured(monkeypatch):
    monkeypatch.setattr(large_changes, "JOURNAL_ROWS_MIN", math.inf)


@pytest.mark.usefixtures("always_captured")
def test_packing_barely_increases_the_entry_size(monkeypatch, sent):
    def size_of_entry():
        with transaction.atomic():
            raw(f"{NUMBERS} INSERT INTO backend_reading (id) SELECT i FROM n", [2000])
            Reading.objects.update(number=1)
        size = len(encode_command(Command(bytes(32), 2**40, sent[-1]), format_version=7))
        raw("DELETE FROM backend_reading")
        return size

    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 2 * LIMIT)
    packed = size_of_entry()
    monkeypatch.setattr(triggers.Capture, "has_grown_by", lambda self, size: False)
    assert LIMIT < packed < size_of_entry() * 1.005


def test_rows_that_are_rolled_back_do_not_count():
    with transaction.atomic():
        insert_texts(100, "'kept'")
        for _ in range(5):
            with transaction.atomic():
                insert_texts(5, "hex(zeroblob(5000))")
                transaction.set_rollback(True)
            with pytest.raises(IntegrityError), transaction.atomic():
                raw(f"{NUMBERS} INSERT INTO backend_account SELECT i %% 2000, i, 0 FROM n", [2001])
        insert_texts(2000, "'kept'")
    assert select("SELECT text, count(*) FROM backend_reading GROUP BY 1") == [("kept", 2100)]
    assert not names()


def test_only_what_changes_in_a_long_row_is_kept():
    reading = Reading.objects.create(text="x" * 50_000, number=0)
    with allocating_less_than(3_000_000), transaction.atomic():
        for _ in range(100):
            reading = Reading.objects.get()
            reading.number += 1
            reading.save()
        assert journal_bytes() < 500_000
        meanwhile(lambda: create("has it replayed"))
    assert Reading.objects.get().number == 100


@pytest.mark.usefixtures("tree")
def test_a_row_that_refers_to_itself_is_packed_with_its_cascade(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 4 * LIMIT)
    raw(f"{NUMBERS} INSERT INTO tree SELECT i, '', 1 FROM n", [2000])
    with transaction.atomic():
        raw("UPDATE tree SET id = -1 WHERE id = 1")
        raw("UPDATE tree SET id = -2 WHERE id = -1")
        assert connection.replication.capture.read().packed
    assert select("SELECT parent, min(id), count(*) FROM tree GROUP BY 1") == [(-2, -2, 2000)]


def test_sql_does_not_notice_the_packing():
    with transaction.atomic():
        insert_texts(4 * triggers.GROWTH_CHECK_ROWS, "NULL")
        assert connection.replication.capture.read().packed
        assert select("SELECT changes(), last_insert_rowid() - max(id) FROM backend_reading") == [
            (4 * triggers.GROWTH_CHECK_ROWS, 0)
        ]
        ada = create("ada")
        raw("UPDATE backend_reading SET number = 1 WHERE id % 2")
        assert select("SELECT last_insert_rowid()") == [(ada.pk,)]


@pytest.mark.usefixtures("always_captured")
def test_packed_rows_are_found_for_their_row_locks():
    insert_texts(1500, "NULL")
    with transaction.atomic():
        Reading.objects.update(number=F("pk"))
        assert connection.replication.capture.read().packed
        rows = changed_rows(connection.replication.capture)
    assert [row.key for row in rows] == list(Reading.objects.order_by("pk").values_list("pk"))


def test_a_missing_parent_is_found_among_packed_rows():
    with pytest.raises(IntegrityError, match="FOREIGN KEY"), transaction.atomic():
        Booking.objects.create(account_id=-1)
        insert_texts(2000, "NULL")
    assert not Reading.objects.exists()


def test_signal_handlers_exception_is_not_swallowed(monkeypatch):
    def time_is_up(*_):
        raise TimeoutError

    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 2**30)
    insert_texts(1000)
    before = signal.signal(signal.SIGVTALRM, time_is_up)
    try:
        with pytest.raises(TransactionConflict, match="TimeoutError"), transaction.atomic():
            insert_texts(1)
            with pytest.raises(TimeoutError):
                signal.setitimer(signal.ITIMER_VIRTUAL, 0.02)
                # The count takes far longer than the timer, which fires before any row changes.
                raw(
                    f"UPDATE backend_reading SET number = ({NUMBERS} SELECT count(*) FROM n)",
                    [10**6],
                )
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
    assert Reading.objects.count() == 1000


def test_a_history_that_outgrows_its_memory_is_dropped(monkeypatch, settings):
    def read_much():
        create("ada")
        for number in range(100):
            Account.objects.filter(name=str(number).ljust(50_000)).exists()

    monkeypatch.setattr(history, "BYTES_MAX", 0)
    settings.RAFTDJANGO = {**getattr(settings, "RAFTDJANGO", {}), "TRANSACTION_BYTES_MAX": LIMIT}
    with (
        pytest.raises(TransactionConflict, match="too numerous or too large"),
        transaction.atomic(),
    ):
        read_much()
        meanwhile(lambda: create("bob"))
    with allocating_less_than(2_500_000), transaction.atomic():
        read_much()
    assert names() == ["ada", "bob"]


def test_results_kept_as_a_hash_are_still_compared(monkeypatch):
    monkeypatch.setattr(history, "UNCOMPACTED_STEPS", 0)
    monkeypatch.setattr(history, "STEPS_WITH_ROWS_MAX", 0)
    with pytest.raises(TransactionConflict), transaction.atomic():
        create(f"after {names()}")
        meanwhile(Reading.objects.create)
        assert Reading.objects.count() == 1
        meanwhile(lambda: create("bob"))
    assert names() == ["bob"]


def test_a_large_executemany_keeps_its_parameters_in_a_file(monkeypatch):
    monkeypatch.setattr(parameters, "IN_MEMORY_BYTES_MAX", 100_000)
    with allocating_less_than(2_000_000), pytest.raises(TransactionTooLarge):
        connection.cursor().executemany(INSERT, ([str(n).ljust(10_000)] for n in range(1000)))


@pytest.mark.parametrize("has_room", [True, False])
def test_large_executemany_can_be_replayed(monkeypatch, tmp_path, has_room):
    monkeypatch.setattr(parameters, "IN_MEMORY_BYTES_MAX", 1000)
    for variable in DIRECTORY_VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if has_room else tmp_path / "missing"))
    with transaction.atomic():
        assert connection.cursor().executemany(INSERT, ([n] for n in range(99))).rowcount == 99
        meanwhile(Reading.objects.create)
    assert sorted(map(int, names())) == list(range(99))


def cascade(rows, directory):
    account = create(str(rows))
    columns = "account_id, amount, note"
    raw(
        f"{NUMBERS} INSERT INTO backend_booking ({columns}) SELECT %s, 0, '' FROM n",
        [rows, account.pk],
    )
    return account.delete


def saves(rows, directory):
    return transaction.atomic()(lambda: [Reading().save() for _ in range(rows // 10)])


def loaddata(rows, directory):
    objects = [
        {"model": "backend.reading", "pk": -rows - n, "fields": {}} for n in range(rows // 10)
    ]
    (directory / "rows.json").write_text(json.dumps(objects))
    return lambda: call_command("loaddata", directory / "rows.json", verbosity=0)


@pytest.mark.slow
@pytest.mark.usefixtures("always_captured")
@pytest.mark.parametrize("prepare", [cascade, saves, loaddata])
def test_ten_times_the_rows_take_ten_times_the_work(monkeypatch, tmp_path, prepare):
    def work(rows):
        """Return the number of Python calls, including the applier's, and of local SQLite steps."""
        run = prepare(rows, tmp_path)
        steps = itertools.count()
        connection.ensure_connection()
        connection.connection.set_progress_handler(lambda: next(steps) < 0, 100)
        with cProfile.Profile() as profile:
            run()
        return sum(entry.callcount for entry in profile.getstats()), next(steps)

    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 4 * LIMIT)
    for small, large in zip(work(600), work(6000), strict=True):
        assert 3 * small < large < 12 * small


def test_a_block_that_ran_out_of_memory_does_not_seem_to_commit(monkeypatch):
    def out_of_memory(*args, **kwargs):
        with connection.replication.capture.guard.disabled():
            connection.connection.rollback()  # SQLite may roll back by itself after SQLITE_NOMEM.
        raise MemoryError

    with pytest.raises(TransactionConflict, match="out of memory"), transaction.atomic():
        create("ada")
        with monkeypatch.context() as patch, pytest.raises(MemoryError):
            patch.setattr(ReplicatedCursor, "run", out_of_memory)
            names()
