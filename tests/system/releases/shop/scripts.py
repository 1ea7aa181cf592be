"""Scripts for application processes. They must also run under the earlier releases."""

import asyncio
from contextlib import ExitStack, suppress
from decimal import Decimal
from unittest import mock
from uuid import UUID

from django.db import IntegrityError, connection, models, transaction
from django.db.models import F

import raftdjango.transaction
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from tests.system.releases.shop.models import Account, Coupon, Order, Reading

# The first releases checked a transaction's reads only in `serializable()`.
serializable = getattr(raftdjango.transaction, "serializable", transaction.atomic)

CENTURY_S = 100 * 365 * 86400

_open_block = ExitStack()


def sql(statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return cursor.fetchall()


def read_all():
    """Return the rows of each table as text, since JSON cannot represent most of their types."""
    rows = {
        model._meta.db_table: list(model.objects.order_by("pk").values_list())
        for model in (Account, Coupon, Order, Reading)
    }
    for table in {"audit", "notes", "search"} & set(connection.introspection.table_names()):
        rows[table] = sql(f"SELECT * FROM {table} ORDER BY rowid")
        if table == "search":
            rows["found"] = sql("SELECT rowid FROM search WHERE search MATCH 'raft' ORDER BY 1")
    return {table: [repr(row) for row in table_rows] for table, table_rows in rows.items()}


def insert(name):
    """Insert into each auto-increment table, both outside and inside `atomic()`.

    Return the new keys.
    """

    def keys(name):
        account = Account.objects.create(name=name)
        return {
            "shop_account": account.pk,
            "shop_order": Order.objects.create(account=account).pk,
            "shop_reading": Reading.objects.create(value=0).pk,
        }

    alone = keys(f"{name} alone")
    with transaction.atomic():
        return [alone, keys(f"{name} in a block")]


def write_rows(name):
    insert(name)
    with transaction.atomic():
        account = Account.objects.create(name=f"{name} Zoë 東京", balance=-(2**62))
        for number in range(3):
            Order.objects.create(
                account=account,
                price=Decimal("19.99") * number,
                weight=0.1 + number,
                details={"sizes": [number, None], "gift": True},
                label=bytes([0, 255, number]),
            )
    with suppress(IntegrityError):
        Account.objects.create(name=account.name)
    with transaction.atomic():
        Account.objects.filter(pk=account.pk).update(balance=7)
    Account.objects.filter(pk=account.pk).update(balance=F("balance") + 1)
    Order.objects.filter(weight__gt=1).update(price=F("price") + 1)
    with transaction.atomic():
        locked = Account.objects.select_for_update().get(pk=account.pk)
        Coupon.objects.create(code=UUID(int=locked.pk), text=f"balance {locked.balance}")
    with serializable():
        count = Order.objects.filter(account=account).count()
        Coupon.objects.create(code=UUID(int=2**100 + account.pk), text=f"{count} orders")
    Account.objects.filter(name=f"{name} alone").delete()
    Order.objects.filter(pk=account.order_set.earliest("pk").pk).delete()
    sql("INSERT INTO shop_reading (value) VALUES (abs(random() %% %s))", 1000)
    sql("UPDATE shop_account SET balance = balance * 2 WHERE name LIKE %s", f"{name}%")


def write_many_rows():
    """Insert in chunks and delete by condition, if the release supports that."""
    Reading.objects.bulk_create(Reading(value=-1 - number % 10) for number in range(40))
    Reading.objects.filter(value__lt=-1).delete()


def change_schema(has_triggers):
    with connection.schema_editor() as editor:
        editor.execute("CREATE TABLE notes (id integer PRIMARY KEY AUTOINCREMENT, text text)")
        editor.execute("INSERT INTO notes (text) SELECT name FROM shop_account ORDER BY id")
    with connection.schema_editor() as editor:
        editor.execute("ALTER TABLE notes ADD COLUMN stars integer NOT NULL DEFAULT 3")
        editor.add_index(Order, models.Index(fields=["price"], name="by_price"))
    with connection.schema_editor() as editor:  # This recreates the table and copies its rows.
        shorter = models.CharField(max_length=30, unique=True)
        shorter.set_attributes_from_name("name")
        editor.alter_field(Account, shorter, Account._meta.get_field("name"))
    if has_triggers:
        sql("CREATE TABLE audit (id integer PRIMARY KEY AUTOINCREMENT, text text)")
        sql("CREATE VIRTUAL TABLE search USING fts5(text)")
        for table, column in (("audit", "id"), ("search", "rowid")):
            copy = f"INSERT INTO {table} ({column}, text) VALUES (new.id, new.text)"
            sql(f"CREATE TRIGGER to_{table} AFTER INSERT ON notes BEGIN {copy}; END")
    sql("INSERT INTO notes (text) VALUES ('a raft of logs'), ('a boat')")


def prepare_race(race):
    Account.objects.create(name=race)
    if race == "row count":
        Reading.objects.bulk_create(Reading(value=5000) for _ in range(25))


def begin_race(race):
    """Begin a transaction that depends on data that `win_race()` will change."""
    _open_block.enter_context(serializable() if race == "query" else transaction.atomic())
    accounts = Account.objects.filter(name=race)
    if race == "update":
        account = accounts.get()
        account.balance += 100
        account.save()
    elif race == "locked read":
        Reading.objects.create(value=accounts.select_for_update().get().balance)
    elif race == "query":
        Reading.objects.create(value=accounts.filter(balance=0).count())
    elif race == "deleted row":
        Account.objects.filter(pk=accounts.get().pk).update(balance=100)
    elif race == "row count":
        Reading.objects.filter(value=5000)._raw_delete("default")
    else:
        accounts.update(name=f"{race}, renamed")
        with _without_key_leases():
            Reading.objects.create(value=77)


def _without_key_leases():
    """Make key leases time out, so that a process of release 0.1 or 0.2 chooses its own keys."""
    unavailable = {"side_effect": ClusterUnavailable("no lease"), "create": True}
    if allocator := getattr(connection.replication, "allocator", None):
        return mock.patch.object(allocator, "take", **unavailable)
    return mock.patch.object(connection.replication.client, "lease_keys", **unavailable)


def win_race(race):
    if race == "deleted row":
        Account.objects.filter(name=race).delete()
    elif race == "row count":
        Reading.objects.create(value=5000)
    elif race == "keys":
        Reading.objects.create(pk=Reading.objects.latest("pk").pk + 10_000, value=1)
    elif race != "keys alone":
        Account.objects.filter(name=race).update(balance=1)


def end_race():
    with suppress(TransactionConflict):
        _open_block.close()


def changes(after):
    """Watch the accounts, and return the watcher's final log index and the changes that it saw."""
    from raftdjango.events import watch  # This module was added in release 0.3.

    watcher = watch(Account, after=after, timeout=0)
    seen = [[change.index, change.action, change.pk] for change in watcher]
    return watcher.index, seen


def _celery():
    from celery import Celery

    return Celery(broker="raftdjango://", set_as_current=False)


def send_tasks():
    """Queue tasks, and return the id, name and arguments of each, by queue."""
    app = _celery()
    sent = {"celery": [], "mail": []}
    for queue, arguments in [("celery", [1, "Zoë 東京"]), ("celery", [2, None]), ("mail", [3])]:
        result = app.send_task("shop.ship", arguments, queue=queue, ignore_result=True)
        sent[queue].append([result.id, "shop.ship", arguments])
    return sent


def receive_tasks(name, count):
    """Take tasks from a queue and acknowledge them. Return them as `send_tasks` does."""
    received = []
    with _celery().connection_for_read() as broker, broker.SimpleQueue(name) as queue:
        for _ in range(count):
            message = queue.get(timeout=60)
            received.append([message.headers["id"], message.headers["task"], message.payload[0]])
            message.ack()
    return received


def _cache():
    from raftdjango.cache import ReplicatedCache  # This feature was added in release 0.5.

    return ReplicatedCache("default", {})


def fill_cache():
    """Store small and large cache entries, and return the `repr()` of each value by key."""
    cache = _cache()
    cache.set("counter", 41, timeout=None)
    cache.set("offer", {"name": "Zoë 東京", "price": Decimal("19.99")}, timeout=CENTURY_S)
    cache.set("page", bytes(range(256)) * 8, timeout=None)
    return read_cache(["counter", "offer", "page"])


def read_cache(keys):
    return {key: repr(value) for key, value in _cache().get_many(keys).items()}


def increment_cached_counter():
    return _cache().incr("counter")


def _run_with_channel_layer(function):
    from raftdjango.channels import ChannelLayer  # This feature was added in release 0.5.

    async def run():
        layer = ChannelLayer(expiry=CENTURY_S, group_expiry=CENTURY_S)
        try:
            return await asyncio.wait_for(function(layer), timeout=60)
        finally:
            await layer.close()

    return asyncio.run(run())


def send_messages():
    """Add a channel to a group and queue two messages for it. Return the `repr()` of each."""
    direct = {"type": "order.placed", "name": "Zoë 東京", "label": b"\x00\xff"}
    broadcast = {"type": "shop.closed", "days": [1, None, 2.5]}

    async def send(layer):
        await layer.group_add("staff", "orders")
        await layer.send("orders", direct)
        await layer.group_send("staff", broadcast)

    _run_with_channel_layer(send)
    return [repr(direct), repr(broadcast)]


def send_to_group(message):
    _run_with_channel_layer(lambda layer: layer.group_send("staff", message))


def receive_messages(count):
    """Receive messages from the channel, and return them as `send_messages` does."""

    async def receive(layer):
        return [repr(await layer.receive("orders")) for _ in range(count)]

    return _run_with_channel_layer(receive)


def retire_a_release():
    """Record a release as retired, as a cutover does, and return its id."""
    try:
        from raftdjango.hosting.cutover import records
    except ImportError:  # Release 0.6 added this feature, in another package.
        from raftdjango.management.cutover import records

    release = "0123456789ab"
    records.retire(["default"], [release], cutover="stored")
    return release


def try_to_write():
    """Insert a row, and return the error's message if the write is rejected."""
    try:
        Reading.objects.create(value=0)
    except ClusterUnavailable as error:
        return str(error)
    return ""
