"""Which changes the list has, and what the command prints."""

from __future__ import annotations

import json
import shutil
import threading

import pytest
from django.contrib.auth.models import User
from django.core.files.storage import FileSystemStorage
from django.core.management import CommandError

from raftdjango.formats.archive import Archive
from raftdjango.formats.entries import BlindDelete, BlindInsert, BlindUpdate, Insert, Table
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.history.commits import read_entries
from raftdjango.ops.history.listing import Order
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.storage import tables as files
from raftdjango.utils.files.locations import StorageLocation
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import LINE, ORDER, corrupt
from tests.raftdjango.ops.commands import history, history_text, raftctl
from tests.raftdjango.ops.history.requests import Request, ids, listed, set_total, undo

SINCE = ("--since", "2025-06-02 09:30")


def create(shop, name, *columns):
    """Create a table with the rows 1 and 2."""
    shop.write(sql(f"CREATE TABLE {name} (id integer PRIMARY KEY, {', '.join(columns)})"))
    shop.write(sql(f"INSERT INTO {name} (id) VALUES (1), (2)"))
    return Table(name, ("id", *columns), (0,))


def test_a_busy_site_finds_its_mistake(shop):
    shop.order(90, clock="09:10")
    mistake = Request("POST purge/", "7")
    first = mistake.write(shop, BlindDelete(ORDER, ((1,),)), clock="10:00")
    counter = Request("count", kind=OriginKind.PROCESS)
    small = []
    for key in range(2, 12):
        mistake.write(shop, BlindDelete(ORDER, ((key,),)))
        counter.write(shop, set_total(90, total=key), set_total(90))
        small.append(Request(user="8").write(shop, BlindDelete(ORDER, ((key + 50,),))))
        shop.flush()

    listing = listed(shop, limit=2)
    assert [change.id.index for change in listing.changes] == [small[-1], first]
    assert listing.changes[1].tables["shop_order"].deleted == 11
    assert (listing.total, listing.commits) == (12, 31)
    assert ids(shop, order=Order.SIZE, limit=1) == [first]
    assert ids(shop, order=Order.TIME, user="8", offset=2, limit=3) == small[-3:-6:-1]
    assert ids(shop, order=Order.TIME, offset=10**20) == []
    assert ids(shop, user="7") == ids(shop, origin="PURGE") == [first]
    assert ids(shop, user="8", origin="purge") == []


def test_a_filter_selects_whole_changes(shop):
    shop.order(3)
    request = Request()
    first = request.write(shop, set_total(1, 2, 3), clock="10:00")
    request.origin = request.origin._replace(user="7")
    request.write(shop, Insert(LINE, (1, 1)))
    lines = Request().write(shop, Insert(LINE, (2, 1)), Insert(LINE, (3, 1)))
    Request().write(shop, set_total(1))

    (change,) = listed(shop, user="7", tables={"shop_order"}).changes
    assert (change.id.index, set(change.tables)) == (first, {"shop_order", "shop_line"})
    assert ids(shop, tables={"shop_line"}, order=Order.SIZE) == [lines, first]
    assert ids(shop, tables=set()) == []


def test_a_change_is_followed_beyond_the_period(shop):
    shop.order()
    process = Request("shell", kind=OriginKind.PROCESS)
    request = Request()
    indexes = []
    for origin, clock in [(process, "09:10"), (request, "09:59"), (process, "10:01")]:
        indexes.append(origin.write(shop, set_total(1), clock=clock))
        shop.flush()
    indexes += [request.write(shop, set_total(1), clock=clock) for clock in ("10:02", "10:09")]

    listing = listed(shop, since="2025-06-02 10:00", until="2025-06-02 10:05")
    assert [(change.commits["default"], change.is_whole) for change in listing.changes] == [
        ([indexes[1], *indexes[3:]], True),
        ([indexes[2]], False),
    ]


def test_routine_changes_are_listed_only_if_their_model_is_named(shop):
    sessions = create(shop, "django_session", "data")
    users = create(shop, "auth_user", "last_login", "is_staff")
    schedule = create(shop, "django_celery_beat_periodictask", "enabled", "total_run_count")
    outbox = create(shop, "raft_outbox", "task")

    def write(table, column, *more, keys=(1,), **fields):
        operation = BlindUpdate(table, tuple((key,) for key in keys), ((column, 1),))
        return Request(**fields).write(shop, *more, operation, clock="10:00")

    login = write(users, 1, Insert(sessions, (3, "")))
    run = write(schedule, 2, Insert(outbox, (3, "shop.tasks.report")))
    session = write(sessions, 1)
    shown = [
        write(users, 2),
        write(users, 1, keys=(1, 2)),
        write(users, 1, kind=OriginKind.PROCESS),
        write(schedule, 1),
    ]
    assert ids(shop) == shown[::-1]
    assert "or the cache are hidden: 3." in history_text(*SINCE)
    for model, hidden in {"User": login, "PeriodicTask": run, "sessions.Session": session}.items():
        changes = history(*SINCE, "--model", model)["changes"]
        assert hidden in [change["index"] for change in changes]
    assert changes[-1]["undo"] is None
    with pytest.raises(CommandError, match="no table or model Usr"):
        history("--model", "Usr")


def test_the_database_cache_is_never_undone(settings):
    backend = "django.core.cache.backends.db.DatabaseCache"
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": "My_Cache"}}
    assert {"my_cache", "django_session", "django_admin_log"} <= never_undone_tables()


@pytest.mark.django_db
def test_output(shop, other):
    alice = User.objects.create(username="alice")
    groups = create(shop, "auth_group", "name")
    other.write(*map(sql, files.SCHEMA))
    shop.order(3)
    request = Request("POST groups/<int:pk>/", str(alice.pk))
    first = request.write(shop, BlindUpdate(groups, ((1,), (2,)), ((1, "a"),)), clock="10:00")
    last = request.write(shop, BlindInsert(groups, (0, 1), (3, "b")))
    columns = ("bucket", "name", "content", "size", "sha256", "created", "modified")
    file = Insert(Table("raft_file", columns, (0, 1)), ("default", "a\x1b.pdf", "", 0, "", 0, 0))
    upload = request.write(other, file, clock="10:00:02")
    other.flush()
    Request("GET \x1b[2J", "999").write(shop, set_total(1, 9), set_total(2), clock="10:05")
    undo(shop, first, "10:10")
    shop.flush()
    assert (first, last, upload) == (7, 8, 5)

    assert raftctl("history", *SINCE).splitlines()[1:] == [
        "",
        "id  time              user   origin                 changes",
        "10  2025-06-02 10:10  -      undo of 7              1 row of shop_order updated",
        "9   2025-06-02 10:05  999    GET \\x1b[2J            up to 3 rows of shop_order updated",
        "7   2025-06-02 10:00  alice  POST groups/<int:pk>/  2 groups updated, 1 group added, "
        "1 file added (undone by 10)",
        "",
        'Where the log does not record which rows a statement has changed, the count says "up to" '
        'or "an unknown number". The preview of an undo has the exact rows.',
        "To list the commits of a change, run: manage.py raftctl history --change ID",
        "To undo a change, after a preview, run: manage.py raftctl undo ID",
    ]
    assert raftctl("history", "--change", "other:5").splitlines() == [
        "Change:  7",
        "Time:    2025-06-02 10:00:00+00:00",
        "User:    alice",
        "Origin:  POST groups/<int:pk>/",
        "Machine: n1",
        "Changes: 2 groups updated, 1 group added, 1 file added (undone by 10)",
        "Files:   a\\x1b.pdf",
        "",
        "commit   time                 changes",
        "7        2025-06-02 10:00:00  2 groups updated",
        "8        2025-06-02 10:00:01  1 group added",
        "other:5  2025-06-02 10:00:02  1 file added",
        "",
        "To undo only some commits, give their range, for example: manage.py raftctl undo "
        "--commits 7-8",
        "To undo the change, after a preview, run: manage.py raftctl undo 7",
    ]
    (change,) = json.loads(raftctl("history", *SINCE, "--user", "alice", "--json"))["changes"]
    assert (change["id"], change["user"], change["transactions"]) == ("7", "alice", 3)
    assert (change["undone_by"], change["undo"]) == ("10", "manage.py raftctl undo 7")
    assert [(item["name"], item["inserted"]) for item in change["named"]] == [("a\x1b.pdf", 1)]
    details = json.loads(raftctl("history", "--change", "8", "--json"))
    assert [commit["id"] for commit in details.pop("commits")] == ["7", "8", "other:5"]
    assert details == change


def test_hundreds_of_new_tables_take_one_short_line(shop):
    request = Request("migrate", kind=OriginKind.PROCESS)
    tables = (sql(f"CREATE TABLE t{n} (id integer PRIMARY KEY)") for n in range(100))
    request.write(shop, *tables, clock="10:00")
    shop.flush()
    assert history_text(*SINCE).splitlines()[3].endswith("migrate  100 tables created")


def test_an_unreadable_database_does_not_hide_the_others(shop, other):
    index = shop.order(clock="10:00")
    other.flush()
    other.order(clock="10:00")
    corrupt(other, *other.flush())
    assert "Database other: The archive file" in listed(shop).problems[0]

    shutil.rmtree(other.directory / "other")
    listing = listed(shop, aliases=["other", "default"])
    assert [change.id.index for change in listing.changes] == [index]
    assert listing.failures[0].startswith("The history of other is not shown. There is no archive")


def test_a_bucket_is_read_in_parallel_and_a_corrupt_file_is_noticed(shop):
    segments = []
    for _ in range(20):
        shop.order()
        segments += shop.flush()
    corrupt(shop, segments[10])
    reads = []

    class Bucket(FileSystemStorage):
        def open(self, name, mode="rb"):
            reads.append(threading.current_thread())
            return super().open(name, mode)

    location = StorageLocation("the bucket", Bucket(shop.directory))
    (timeline,) = Archive(location, "default").timelines()
    gaps = []
    indexes = [entry.index for entry in read_entries(timeline, 1, shop.last.index, gaps)]
    assert indexes == [n for n in range(1, shop.last.index + 1) if n != segments[10].first]
    assert [segments[10].name in gap.reason for gap in gaps] == [True]
    assert (len(reads), reads.count(threading.current_thread())) == (21, 1)


@pytest.mark.parametrize("arguments", [["--change=x"], ["--change=3", "--user=a"], ["3"]])
def test_usage_errors(shop, other, arguments):
    with pytest.raises(CommandError) as caught:
        raftctl("history", *arguments)
    assert caught.value.returncode == 2
