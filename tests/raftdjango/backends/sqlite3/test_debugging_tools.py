"""The backend, the cache and the storage work while a debugging tool wraps their queries."""

from __future__ import annotations

import pytest
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connections, transaction
from django.db.backends.utils import CursorWrapper
from django.db.models.sql.compiler import SQLCompiler

from raftdjango.cache import ReplicatedCache
from raftdjango.exceptions import NotReplicable
from raftdjango.integration.patches.requests import defer_safe_requests
from raftdjango.storage import ReplicatedStorage
from tests.support.backend.block_support import create, give_way, has_lock, meanwhile, names
from tests.support.backend.helpers import entries, raw
from tests.support.backend.models import Account

committed = pytest.mark.django_db(transaction=True)


@pytest.fixture
def toolbar(monkeypatch):
    """Wrap cursors as django-debug-toolbar 8.0 does, and return the recorded statements."""
    statements = []

    class RecordingCursor(CursorWrapper):
        def _execute_with_wrappers(self, sql, params, many, executor):
            try:
                return super()._execute_with_wrappers(sql, params, many, executor)
            finally:
                statements.append(self.db.ops.last_executed_query(self.cursor, sql, params))

    database = connections["default"]
    cursor = database.cursor
    monkeypatch.setitem(
        vars(database), "cursor", lambda: RecordingCursor(cursor().cursor, database)
    )
    return statements


@pytest.mark.django_db(databases=["default", "other"])
def test_the_toolbar_neither_breaks_nor_records_cached_values(toolbar):
    connections["other"].cursor().execute("SELECT 1")  # The cache records this database's position.
    cache = ReplicatedCache("default", {})
    assert cache.add("key", b"contents")
    assert cache.get("key") == b"contents"
    assert toolbar
    assert b"contents".hex() not in "".join(toolbar).lower()


@pytest.mark.django_db
def test_the_toolbar_neither_breaks_nor_records_uploads(toolbar):
    storage = ReplicatedStorage(database="default")
    with storage.open(storage.save("a.txt", ContentFile(b"contents"))) as file:
        assert file.read() == b"contents"
    assert toolbar
    assert b"contents".hex() not in "".join(toolbar).lower()


@pytest.fixture
def silk(monkeypatch):
    """Compile each query twice and explain it afterwards, as django-silk does."""
    execute_sql = SQLCompiler.execute_sql

    def execute_and_explain(compiler, *args, **kwargs):
        sql, params = compiler.as_sql()
        try:
            return execute_sql(compiler, *args, **kwargs)
        finally:
            raw(f"EXPLAIN QUERY PLAN {sql}", params)

    monkeypatch.setattr(SQLCompiler, "execute_sql", execute_and_explain)


@pytest.mark.parametrize(
    "case",
    [pytest.param("TestCase", marks=pytest.mark.django_db), pytest.param("real", marks=committed)],
)
def test_silk_can_explain_writes(silk, case):
    create("bob").delete()
    create("ada").save()
    assert Account.objects.update(name="eve") == 1
    assert names() == ["eve"]


@committed
def test_silk_does_not_make_a_queue_consumer_conflict(silk):
    create("bob")
    with transaction.atomic():
        job = Account.objects.select_for_update(skip_locked=True).order_by("name").first()
        meanwhile(lambda: create("ada"))
        job.delete()
    assert names() == ["ada"]


@committed
@pytest.mark.parametrize("sql", ["DELETE FROM backend_account", "DROP TABLE backend_account"])
def test_explain_neither_locks_nor_writes(sql):
    with transaction.atomic():
        create("ada")  # This installs the capture triggers.
    with entries() as written:
        assert raw(f"EXPLAIN {sql}")
        with transaction.atomic():
            assert raw(f"EXPLAIN {sql}")
            assert not has_lock()
    assert not written
    assert names() == ["ada"]


@committed
def test_explain_sees_a_new_table_after_a_yield():
    with transaction.atomic():
        raw("CREATE TABLE draft (id integer PRIMARY KEY)")
        give_way()
        assert raw("EXPLAIN DELETE FROM draft")
        transaction.set_rollback(True)


@committed
def test_explain_does_not_bypass_the_guard():
    with pytest.raises(NotReplicable, match="writable_schema"):
        raw("EXPLAIN PRAGMA writable_schema = ON")
    # This statement relaxes the guard, which must be in force again afterward.
    assert raw("EXPLAIN DELETE FROM backend_account")
    driver = connections["default"].connection
    with pytest.raises(driver.DatabaseError, match="not authorized"):
        driver.execute("DROP TABLE backend_account")


@committed
def test_explain_cannot_turn_off_foreign_keys_in_a_transaction():
    with transaction.atomic():
        create("a")
        give_way()
        raw("EXPLAIN PRAGMA foreign_keys = OFF")
    assert raw("PRAGMA foreign_keys") == [(1,)]


def test_an_async_view_stays_async_after_sentry_has_wrapped_it():
    async def view(request): ...

    async def traced_view(request): ...

    make_view_atomic = defer_safe_requests(lambda handler, view: traced_view)
    assert make_view_atomic(None, view) is traced_view


@pytest.mark.django_db
def test_a_tool_that_needs_paths_is_told_to_export_the_files(settings, tmp_path):
    settings.STORAGES = {
        **settings.STORAGES,
        "default": {
            "BACKEND": "raftdjango.storage.ReplicatedStorage",
            "OPTIONS": {"database": "default"},
        },
    }
    storage = ReplicatedStorage(database="default")
    with pytest.raises(NotImplementedError, match="backup BACKUP --uploads DIRECTORY"):
        storage.path(storage.save("a.txt", ContentFile(b"contents")))
    call_command("raftfiles", "export", str(tmp_path))
    assert (tmp_path / "a.txt").read_bytes() == b"contents"
