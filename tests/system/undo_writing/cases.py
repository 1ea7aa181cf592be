"""The cases of `test_writing.py`. Each runs in an application process, and uses its own rows."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import InMemoryStorage, storages
from django.core.management import call_command
from django.db import connections, transaction
from django.db.models import Value
from django.db.models.functions import Concat

from raftdjango.backends.node_client.origins import originating
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.history.finding import find_change
from raftdjango.ops.history.window import current_timeline
from raftdjango.ops.missing_rows.links import LinkKind
from raftdjango.ops.restore.pending import restore_lock
from raftdjango.ops.undo import applying, uploads, writing
from raftdjango.ops.undo.applying import PlanChanged
from raftdjango.ops.undo.notes import undo_notes
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.references import auto_now_columns, find_references
from raftdjango.ops.undo.rows import Counts, Reason
from raftdjango.shards import shard
from raftdjango.storage import tables
from raftdjango.storage.backend import bucket_of
from raftdjango.transaction import yield_lock
from tests.support.waiting import wait_until
from tests.system.undo_writing.models import Document, Tenant, Ticket
from tests.system.undo_writing.sharded.models import Order

FIELDS = {"default": "file", "logos": "logo"}
"""The field of `Document` for the storage in its own database, and for the one in the main one."""


def prepare():
    """Create the tables of the files, and wait until every database has a base backup."""
    call_command("migrate", database="files", run_syncdb=True, skip_checks=True, verbosity=0)
    for storage in FIELDS:
        storages[storage].save("first", ContentFile(b""))
    for alias in connections:
        current_timeline(alias)


@contextmanager
def request(alias="default"):
    """Make one change. Afterward, the yielded object has the `id` of its last commit in `alias`."""
    change = SimpleNamespace()
    with originating(OriginKind.REQUEST, "POST test/"):
        yield change
    change.id = ChangeId(alias, replication_of(connections[alias]).last_index)


def planning(change):
    return plan_undo([find_change(change.id)])


def undo(change, **options):
    with planning(change) as plan:
        return plan.apply(**options)


def conflicts(change):
    with planning(change) as plan:
        return list(plan.conflicts())


def sql(*statements, alias="default"):
    with connections[alias].cursor() as cursor:
        return [cursor.execute(statement).fetchall() for statement in statements][-1]


def elsewhere(write):
    """Commit a write on another connection, as another origin."""

    def run():
        write()
        connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()


@contextmanager
def before_calls(module, name, *actions):
    """Run one of the actions before each call of a function, for as long as there are any."""
    original = getattr(module, name)
    remaining = list(actions)

    def call(*arguments, **options):
        if remaining:
            remaining.pop(0)()
        return original(*arguments, **options)

    with mock.patch.object(module, name, call):
        yield
    assert not remaining


def just_before_the_lock(*writes):
    actions = [partial(elsewhere, write) for write in writes]
    return before_calls(applying, "locked_transaction", *actions)


def close_tickets(count):
    keys = [ticket.pk for ticket in Ticket.objects.bulk_create(Ticket() for _ in range(count))]
    tickets = Ticket.objects.filter(pk__in=keys).order_by("pk")
    with request() as change:
        for ticket in tickets.all():
            ticket.status = "closed"
            ticket.save()
    return change, tickets


def statuses(tickets):
    return list(tickets.values_list("status", flat=True))


# What the models say


def references_span_databases():
    found = {
        (child_alias, link.child, link.columns, parent_alias, link.parent): link
        for child_alias, parent_alias, link in find_references()
    }
    for alias in ("shard_0", "shard_1"):
        link = found[alias, "sharded_order", ("tenant_id",), "default", "undo_writing_tenant"]
        assert link.parent_columns == ("slug",)
    remark = ("default", "undo_writing_remark", ("object_id",))
    assert found[*remark, "default", "undo_writing_ticket"].kind is LinkKind.UNMANAGED
    assert (*remark, "shard_1", "sharded_order") in found
    # Every database that is not a shard has an empty table of tickets.
    assert (*remark, "files", "undo_writing_ticket") not in found
    assert ("default", "undo_writing_document", ("file",), "files", "raft_file") in found
    assert auto_now_columns() == {"undo_writing_ticket": {"modified"}}


# Races


def an_unrelated_last_moment_write_is_kept_without_waiting_for_the_archive():
    change, tickets = close_tickets(2)
    ticket = tickets[0]
    ticket.title = "edited"
    with planning(change) as plan, just_before_the_lock(ticket.save):
        with mock.patch.object(plan, "catch_up", wraps=plan.catch_up) as catch_up:
            result = plan.apply(user="7")
    assert catch_up.call_count == 1
    assert list(tickets.values_list("status", "title")) == [("open", "edited"), ("open", "")]
    assert tickets[0].modified == ticket.modified
    assert result.counts == Counts(revert=2)
    recorded = find_change(result.id)
    assert (recorded.origin.user, recorded.commit_count) == ("7", 1)


def a_last_moment_write_of_the_same_value_stops_the_undo():
    change, tickets = close_tickets(2)
    confirm = lambda: Ticket.objects.filter(pk=tickets[0].pk).update(status="closed")  # noqa: E731
    with just_before_the_lock(confirm), pytest.raises(PlanChanged, match="Nothing was undone"):
        undo(change, skip_conflicts=True)
    assert statuses(tickets) == ["closed", "closed"]
    with pytest.raises(OperationAborted, match="some rows have conflicts"):
        undo(change)
    assert undo(change, skip_conflicts=True).counts == Counts(revert=1, left=1)
    assert statuses(tickets) == ["closed", "open"]


def a_save_that_changes_nothing_stops_the_undo():
    tenant = Tenant.objects.create(slug="saved")
    with request() as change:
        tenant.slug = "renamed"
        tenant.save()
    with just_before_the_lock(transaction.atomic(tenant.save)), pytest.raises(PlanChanged):
        undo(change)
    assert Tenant.objects.get(pk=tenant.pk).slug == "renamed"


def a_write_after_the_lock_is_lost_stops_the_undo():
    for slug, later_slug in [("a", "a2"), ("b", "b")]:
        tenant = Tenant.objects.create(slug="before")
        with request() as change:
            Tenant.objects.filter(pk=tenant.pk).update(slug=slug)
        tenant.slug = later_slug
        save = partial(elsewhere, transaction.atomic(tenant.save))
        with (
            before_calls(applying, "write_steps", save),
            before_calls(applying, "write_steps", yield_lock),
            pytest.raises(PlanChanged),
        ):
            undo(change)
        assert Tenant.objects.get(pk=tenant.pk).slug == later_slug


def a_save_between_the_last_check_and_the_commit_is_reported():
    for entries in (applying.recent_entries, lambda alias, after: []):
        tenant = Tenant.objects.create(slug="unchecked")
        with request() as change:
            tenant.slug = "confirmed"
            tenant.save()
        with (
            mock.patch.object(applying, "recent_entries", entries),
            before_calls(applying, "undo_name", partial(lose_locks_to, tenant)),
            pytest.raises(OperationAborted, match="saved one of these rows") as raised,
        ):
            undo(change)
        undo_id = find_change(change.id).undone_by
        assert f"undo {undo_id}" in str(raised.value)
        undo(SimpleNamespace(id=undo_id))
        assert Tenant.objects.get(pk=tenant.pk).slug == "confirmed"
        assert [conflict.reason for conflict in conflicts(change)] == [Reason.SAVED_AGAIN]
        tenant.delete()


def a_save_of_another_row_just_before_the_commit_is_harmless():
    other = Tenant.objects.create(slug="bystander")
    with request() as change:
        Tenant.objects.create(slug="unwanted")
    with before_calls(applying, "undo_name", partial(lose_locks_to, other)):
        assert undo(change).counts == Counts(remove=1)


def lose_locks_to(row):
    """Drop the write lock and the row locks, as a new leader does, and let someone save a row."""
    executor = replication_of(connections["default"]).transaction.executor
    executor.close_local()
    executor.lock.release_all()
    elsewhere(transaction.atomic(row.save))


def a_write_that_the_preview_did_not_show_stops_the_undo():
    with request() as creation:
        Tenant.objects.create(slug="taken")
    with request() as change:
        Tenant.objects.filter(slug="taken").delete()
        Ticket.objects.create()
    squatter = Tenant.objects.create(slug="taken")
    with just_before_the_lock(squatter.delete), pytest.raises(PlanChanged):
        undo(change, skip_conflicts=True)
    assert undo(change).counts == Counts(restore=1, remove=1)
    assert undo(creation).counts == Counts(remove=1)


def the_archive_is_the_fallback_for_recent_entries():
    change, tickets = close_tickets(1)
    with mock.patch.object(applying, "recent_entries", return_value=[]):
        with (
            mock.patch.object(applying, "ATTEMPTS_MAX", 2),
            just_before_the_lock(Ticket.objects.create, Ticket.objects.create),
            pytest.raises(OperationAborted, match="when the site is less busy"),
        ):
            undo(change)
        with just_before_the_lock(Ticket.objects.create):
            undo(change)
    assert statuses(tickets) == ["open"]


def slow_planning_ends_on_a_busy_table():
    change, tickets = close_tickets(1)
    edit = partial(
        Ticket.objects.filter(pk=tickets[0].pk).update, title=Concat("title", Value("!"))
    )
    writes = [edit] * (applying.POLITE_ATTEMPTS + 1)
    with mock.patch.object(applying, "QUICK_PLAN_S", -1), just_before_the_lock(*writes):
        undo(change)
    assert statuses(tickets) == ["open"]


def a_last_moment_child_in_a_shard_keeps_its_parent():
    with request() as change:
        tenant = Tenant.objects.create(slug="late")

    def order():
        with shard("late"):
            Order.objects.create(tenant=tenant)

    with just_before_the_lock(order), pytest.raises(PlanChanged):
        undo(change)
    assert [conflict.reason for conflict in conflicts(change)] == [Reason.REFERENCED]


def a_restore_excludes_the_undo():
    change, tickets = close_tickets(1)
    with restore_lock("default"), pytest.raises(OperationAborted, match="Another restore, undo"):
        undo(change)
    assert statuses(tickets) == ["closed"]


def the_undo_is_audited_and_can_empty_the_cache():
    change, _ = close_tickets(1)
    cache.set("page", "closed")
    result = undo(change, asked_by="ann")
    assert cache.get("page") == "closed"
    text = f"Change {change.id} was undone by change {result.id}. Rows written: 1."
    wait_until(lambda: any(event.text == text for event in read_audit_trail("default")), "an event")
    assert undo(result, empties_cache=True).emptied_caches == ["default"]
    assert cache.get("page") is None


# Several transactions


@contextmanager
def checking_each_commit(check):
    original = applying.locked_transaction

    @contextmanager
    def checked(*arguments):
        with original(*arguments) as cursor:
            yield cursor
        check()

    with mock.patch.object(applying, "locked_transaction", checked):
        yield


def references_between_databases_are_valid_after_each_commit():
    with request() as creation:
        tenant = Tenant.objects.create(slug="new")
        with shard("new") as alias:
            Order.objects.create(tenant=tenant)
    states = []

    def record():
        orders = Order.objects.using(alias).filter(tenant_id="new")
        states.append((Tenant.objects.filter(slug="new").count(), orders.count()))

    with checking_each_commit(record):
        removal = undo(creation)
        assert sql("SELECT database FROM raft_shard_key WHERE key = 'new'", alias="shard_keys")
        undo(removal)
    assert states == [(1, 0), (0, 0), (1, 0), (1, 1)]


def begin_undo_and_die():
    """Write the id of a change to the cache, and die after the second commit of its undo."""
    change, tickets = close_tickets(5)
    cache.set("killed", (change, [ticket.pk for ticket in tickets]))
    kill = lambda: os.kill(os.getpid(), signal.SIGKILL)  # noqa: E731
    with (
        mock.patch.object(writing, "BATCH_ROWS_MAX", 2),
        before_calls(applying, "write_steps", list, list, kill),
    ):
        undo(change)


def finish_undo():
    change, keys = cache.get("killed")
    tickets = Ticket.objects.filter(pk__in=keys)
    assert statuses(tickets).count("open") == 4
    assert undo(change).counts == Counts(revert=1)
    assert statuses(tickets) == ["open"] * 5
    assert undo(change).id is None


def an_interrupted_undo_says_how_far_it_got():
    change, tickets = close_tickets(5)
    interrupt = mock.Mock(side_effect=KeyboardInterrupt)
    with mock.patch.object(writing, "BATCH_ROWS_MAX", 2):
        with (
            before_calls(applying, "write_steps", list, interrupt),
            pytest.raises(OperationAborted, match=r"at least 2 of 5 rows.* Run the undo again"),
        ):
            undo(change)
        result = undo(change)
    assert (result.whole, find_change(result.id).commit_count) == (3, 2)
    assert statuses(tickets) == ["open"] * 5


# Schemas that Django does not create


def triggers_do_not_count_twice_and_keep_the_search_index_current():
    sql(
        "CREATE TABLE bill (id integer PRIMARY KEY, total integer)",
        "CREATE TABLE item (id integer PRIMARY KEY, bill REFERENCES bill, price, name)",
        "CREATE TABLE item_copy (id integer PRIMARY KEY, price)",
        "CREATE VIRTUAL TABLE search USING fts5(name, content=item, content_rowid=id)",
        "CREATE TRIGGER adds AFTER INSERT ON item BEGIN"
        " UPDATE bill SET total = total + new.price WHERE id = new.bill;"
        " INSERT INTO item_copy VALUES (new.id, new.price) ON CONFLICT DO NOTHING; END",
        "CREATE TRIGGER subtracts AFTER DELETE ON item BEGIN"
        " UPDATE bill SET total = total - old.price WHERE id = old.bill;"
        " DELETE FROM item_copy WHERE id = old.id; END",
        "CREATE TRIGGER indexes AFTER INSERT ON item BEGIN"
        " INSERT INTO search (rowid, name) VALUES (new.id, new.name); END",
        "CREATE TRIGGER unindexes AFTER DELETE ON item BEGIN"
        " INSERT INTO search (search, rowid, name) VALUES ('delete', old.id, old.name); END",
        "INSERT INTO bill VALUES (1, 0)",
        "INSERT INTO item VALUES (1, 1, 10, 'tea')",
    )

    def state():
        found = sql("SELECT rowid FROM search WHERE search MATCH 'tea OR cake'")
        return sql("SELECT total FROM bill"), sql("SELECT * FROM item_copy"), found

    with request() as change:
        sql("DELETE FROM item", "INSERT INTO item VALUES (2, 1, 25, 'cake')")
    with planning(change) as plan:
        assert [note.text.split()[2] for note in undo_notes(plan)] == ["adds", "subtracts"]
        result = plan.apply()
    assert (state(), result.altered) == (([(10,)], [(1, 10)], [(1,)]), 0)
    undo(result)
    assert state() == ([(25,)], [(2, 25)], [(2,)])


def a_trigger_can_reject_or_alter_a_row():
    sql(
        "CREATE TABLE price (id integer PRIMARY KEY, cents, version)",
        "CREATE TABLE freeze (id integer PRIMARY KEY)",
        "CREATE TRIGGER guards BEFORE UPDATE ON price WHEN EXISTS (SELECT 1 FROM freeze)"
        " BEGIN SELECT RAISE(ABORT, 'Prices are frozen'); END",
        "CREATE TRIGGER counts AFTER UPDATE OF cents ON price"
        " BEGIN UPDATE price SET version = version + 1 WHERE id = new.id; END",
        "INSERT INTO price VALUES (1, 100, 1)",
    )
    with request() as change:
        sql("UPDATE price SET cents = 200")
    sql("INSERT INTO freeze VALUES (1)")
    with pytest.raises(OperationAborted, match=r"Nothing was undone. Prices are frozen. Change"):
        undo(change)
    sql("DELETE FROM freeze")
    result = undo(change)
    assert (sql("SELECT cents FROM price"), result.altered, result.whole) == ([(100,)], 1, 0)


def a_cascade_in_the_schema_deletes_no_other_row():
    sql(
        "CREATE TABLE shelf (id integer PRIMARY KEY, name UNIQUE)",
        "CREATE TABLE book (id integer PRIMARY KEY, shelf REFERENCES shelf ON DELETE CASCADE)",
        "INSERT INTO shelf VALUES (1, 'a')",
        "INSERT INTO book VALUES (1, 1)",
    )
    # In this order, the undo deletes the new shelf before it moves the book back.
    with request() as change, transaction.atomic():
        sql("PRAGMA defer_foreign_keys = ON")
        sql("UPDATE book SET shelf = 2", "INSERT INTO shelf VALUES (2, 'b')")
    undo(change)
    assert sql("SELECT * FROM book") == [(1, 1)]
    assert sql("PRAGMA foreign_keys") == [(1,)]


def unusual_names_and_values_return_exactly():
    table = '"odd {0} %s"'
    sql(
        f'CREATE TABLE {table} (id integer PRIMARY KEY, "a%b" UNIQUE, "{{}}")',
        f"INSERT INTO {table} VALUES (1, 1, CAST(x'ff' AS TEXT)), (2, 2, 1.0), (3, 3, x'00')",
    )
    dump = f'SELECT id, "a%b", typeof("{{}}"), hex("{{}}") FROM {table} ORDER BY id'
    before = sql(dump)
    with request() as change:
        sql(
            f'UPDATE {table} SET "a%b" = -"a%b", "{{}}" = 1 WHERE id < 3',
            f'UPDATE {table} SET "a%b" = 3 + "a%b" WHERE id < 3',
            f"DELETE FROM {table} WHERE id = 3",
        )
    undo(change)
    assert sql(dump) == before


# Uploads


def read(storage, name):
    if not storages[storage].exists(name):
        return None
    with storages[storage].open(name) as file:
        return file.read()


def purge(storage):
    """Purge the unused chunks as if a day had passed, and check that all others are in use."""
    bucket = bucket_of(storages[storage])
    tomorrow = tables.now() + 86_400
    with mock.patch.object(tables, "now", lambda: tomorrow):
        while bucket.tables.purge_batch():
            pass
    stray = "SELECT 1 FROM raft_file_piece WHERE content NOT IN (SELECT content FROM raft_file)"
    assert not sql(stray, alias=bucket.database)


def create_document(storage, name, data):
    name = storages[storage].save(name, ContentFile(data))
    return Document.objects.create(**{FIELDS[storage]: name})


def a_replaced_upload_returns_after_it_was_purged(storage):
    old = os.urandom(600_000)
    document = create_document(storage, "old.bin", old)
    with request() as change:
        getattr(document, FIELDS[storage]).delete(save=False)
        getattr(document, FIELDS[storage]).save("new.bin", ContentFile(b"new"))

    def content():
        document.refresh_from_db()
        return read(storage, getattr(document, FIELDS[storage]).name)

    contents = []
    with (
        mock.patch.object(uploads, "TRANSACTION_BYTES", 300_000),
        checking_each_commit(lambda: contents.append(content())),
    ):
        for expected, absent in [(old, "new.bin"), (b"new", "old.bin"), (old, "new.bin")]:
            purge(storage)
            change = undo(change)
            assert (content(), read(storage, absent)) == (expected, None)
    purge(storage)
    assert content() == old
    assert set(contents) == {old, b"new"}


def an_undo_that_stops_between_databases_can_be_repeated():
    document = create_document("default", "first.txt", b"first")
    with request() as change:
        document.file.delete(save=False)
        document.file.save("second.txt", ContentFile(b"second"))
    purge("default")
    interrupt = mock.Mock(side_effect=KeyboardInterrupt)
    for expected in (b"second", b"first"):
        with (
            before_calls(applying, "write_steps", list, interrupt),
            pytest.raises(OperationAborted, match="at least 1 of"),
        ):
            undo(change)
        document.refresh_from_db()
        assert read("default", document.file.name) == expected
        assert find_change(change.id).is_partly_undone
    assert undo(change).counts == Counts(remove=1)
    assert read("default", "second.txt") is None


def a_download_survives_the_removal_of_its_file(storage):
    with request() as change:
        create_document(storage, "added.txt", b"added")
    with storages[storage].open("added.txt") as download:
        undo(change)
        assert (download.read(), read(storage, "added.txt")) == (b"added", None)
    purge(storage)


def an_added_file_stays_if_another_row_names_it(storage):
    with request() as change:
        create_document(storage, "shared.txt", b"shared")
    Document.objects.create(**{FIELDS[storage]: "shared.txt"})
    assert Reason.REFERENCED in {conflict.reason for conflict in conflicts(change)}
    undo(change, skip_conflicts=True)
    assert read(storage, "shared.txt") == b"shared"


def a_reused_name_is_a_conflict(storage):
    document = create_document(storage, "reused.txt", b"mine")
    with request() as change:
        getattr(document, FIELDS[storage]).delete(save=False)
        document.delete()
    storages[storage].save("reused.txt", ContentFile(b"a stranger's"))
    assert undo(change, skip_conflicts=True).counts == Counts(left=2)
    assert read(storage, "reused.txt") == b"a stranger's"


def a_file_that_a_later_change_deleted_names_that_change(storage):
    document = create_document(storage, "later.txt", b"later")
    with request() as change:
        document.delete()
    with request(bucket_of(storages[storage]).database) as cleanup:
        storages[storage].delete("later.txt")
    (conflict,) = conflicts(change)
    assert (conflict.reason, conflict.later) == (Reason.PARENT_GONE, cleanup.id)
    undo(cleanup)
    assert undo(change).counts == Counts(restore=1)
    assert read(storage, "later.txt") == b"later"


def an_overwritten_file_gets_its_content_back():
    create_document("logos", "logo.svg", b"first")
    with request() as change:
        storages["logos"].save("logo.svg", ContentFile(b"other"))
    for expected in (b"first", b"other"):
        purge("logos")
        change = undo(change)
        purge("logos")
        assert read("logos", "logo.svg") == expected


def a_purge_just_before_the_commit_leaves_no_broken_file():
    create_document("logos", "racing.txt", b"racing")
    with request() as change:
        storages["logos"].delete("racing.txt")
    with just_before_the_lock(lambda: purge("logos")):
        with pytest.raises(OperationAborted, match=r"were purged.* Run the undo again"):
            undo(change)
    assert read("logos", "racing.txt") is None
    undo(change)
    assert read("logos", "racing.txt") == b"racing"


def a_last_moment_directory_keeps_a_file_from_returning():
    storage = storages["logos"]
    storage.save("reports", ContentFile(b"mine"))
    with request() as change:
        storage.delete("reports")
    upload = partial(storage.save, "reports/may.txt", ContentFile(b"theirs"))
    with just_before_the_lock(upload), pytest.raises(PlanChanged):
        undo(change)
    assert "reports" not in storage.listdir("")[1]


def a_reused_name_in_a_remote_storage_is_a_conflict():
    remote = InMemoryStorage()
    with mock.patch.object(Document._meta.get_field("scan"), "storage", remote):
        document = Document.objects.create(scan=remote.save("cv.txt", ContentFile(b"mine")))
        with request() as change:
            document.delete()
        later = datetime(2999, 1, 1, tzinfo=UTC)
        with mock.patch.object(remote, "get_modified_time", return_value=later):
            assert [conflict.reason for conflict in conflicts(change)] == [Reason.FILE_REPLACED]
        with (
            mock.patch.object(remote, "exists", side_effect=RuntimeError("timed out")),
            pytest.raises(OperationAborted, match="Run the undo again when the storage"),
        ):
            undo(change)
        earlier = datetime(2001, 1, 1, tzinfo=UTC)
        with mock.patch.object(remote, "get_modified_time", return_value=earlier):
            assert undo(change).counts == Counts(restore=1)


def files_on_disk_get_a_note_and_a_reused_name_is_a_conflict():
    disk = storages["disk"]
    document = Document.objects.create(scan=disk.save("old.txt", ContentFile(b"mine")))
    with request() as change:
        document.scan.delete(save=False)
        document.scan.save("new.txt", ContentFile(b"new"))
    with planning(change) as plan:
        missing, kept = undo_notes(plan)
    assert missing.text.endswith("no longer exist: old.txt.")
    assert kept.text.endswith("does not delete these files: new.txt.")
    later = tables.now() + 60
    os.utime(disk.path(disk.save("old.txt", ContentFile(b"a stranger's"))), (later, later))
    assert [conflict.reason for conflict in conflicts(change)] == [Reason.FILE_REPLACED]
    disk.delete("old.txt")
    assert undo(change).counts == Counts(revert=1)
