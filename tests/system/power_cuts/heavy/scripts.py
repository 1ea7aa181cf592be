"""The scripts that the application processes of a `HeavySite` run.

Each kind of work in `kinds.py` is a function that takes a database's alias and a number of rows.

SQLite before 3.50.2 writes an invalid frame after a partial rollback if the transaction has spilled
its first page only once, and a later page twice. With a small cache, that rarely happens by chance.
The work that fails therefore begins with a page that it never revisits, before it writes to an index
in random order.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

from django.core.management import call_command
from django.db import connections, migrations, models, transaction
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import F

from raftdjango.integration import migration_lease
from raftdjango.transaction import transaction_mode
from tests.support.project.models import Item
from tests.system.power_cuts.heavy.models import Order, Price, Product, Supplier
from tests.system.power_cuts.heavy.spills import MIGRATE, recording_spill
from tests.system.power_cuts.scripts import create_item, write_forever

__all__ = ["create_item", "write_forever"]

SUPPLIER = 1
MISSING_SUPPLIER = -1
CODE_LENGTH = 400
DESCRIPTION = "x" * 400
ORDERED_ROWS = 50
"""The number of rows at the start of each table whose codes are in the order of the index."""
LEASE_MS = 10_000
"""A short migration lock, because the next `migrate` must wait for the lock of a killed process."""

_open_transactions = ExitStack()


def populate(alias: str, rows: int) -> None:
    """Fill the tables. Only the last product has an order, and only the last price is zero."""
    codes = [_code_in_order(row) if row < ORDERED_ROWS else _random_code() for row in range(rows)]
    Supplier.objects.using(alias).create(pk=SUPPLIER)
    Product.objects.using(alias).bulk_create(
        Product(code=code, description=DESCRIPTION, supplier_id=SUPPLIER) for code in codes
    )
    Order.objects.using(alias).create(product=Product.objects.using(alias).latest("pk"))
    Price.objects.using(alias).bulk_create(
        Price(code=code, cents=cents)
        for cents, code in zip(reversed(range(rows)), codes, strict=True)
    )


def _random_code() -> str:
    return secrets.token_hex(CODE_LENGTH // 2)


def _code_in_order(number: int) -> str:
    return str(number).zfill(CODE_LENGTH)


def _import_products(alias: str, rows: int, *, last_supplier: int) -> None:
    suppliers = [SUPPLIER] * (rows - 1) + [last_supplier]
    Product.objects.using(alias).bulk_create(
        Product(code=_random_code(), description=DESCRIPTION, supplier_id=supplier)
        for supplier in suppliers
    )


def _add_supplier(alias: str) -> None:
    """Change a page that the rest of the transaction leaves alone."""
    Supplier.objects.using(alias).create()


def import_with_bad_last_row(alias: str, rows: int) -> None:
    """Read before inserting, so that the transaction is sent as a single entry."""
    with transaction.atomic(alias):
        Supplier.objects.using(alias).get(pk=SUPPLIER)
        _import_products(alias, rows, last_supplier=MISSING_SUPPLIER)


# Entries that outgrow the page cache


def large_import(alias: str, rows: int) -> None:
    with transaction.atomic(alias):
        _import_products(alias, rows, last_supplier=SUPPLIER)


def large_update(alias: str, rows: int) -> None:
    Price.objects.using(alias).filter(cents__gt=0).update(cents=F("cents") + 1)


def large_migration(alias: str, rows: int) -> None:
    """Rebuild a table, and change its rows."""
    _migrate(
        alias,
        migrations.AlterField("Price", "cents", models.PositiveBigIntegerField()),
        migrations.RunPython(lambda apps, schema_editor: large_update(alias, rows)),
    )


# Entries that are rejected late


def rejected_import(alias: str, rows: int) -> None:
    with transaction.atomic(alias):
        _add_supplier(alias)
        import_with_bad_last_row(alias, rows)


def rejected_staged_import(alias: str, rows: int) -> None:
    """Only insert, so that the rows are staged in chunks before the entry that is rejected."""
    with transaction.atomic(alias):
        _add_supplier(alias)
        _import_products(alias, rows, last_supplier=MISSING_SUPPLIER)


def rejected_update(alias: str, rows: int) -> None:
    """Change existing rows one by one before the insert that is rejected."""
    # Earlier releases import this module too, and they don't have `large_changes`.
    threshold = "raftdjango.backends.sqlite3.large_changes.JOURNAL_ROWS_MIN"
    with mock.patch(threshold, math.inf), transaction.atomic(alias):
        large_update(alias, rows)
        _import_products(alias, 1, last_supplier=MISSING_SUPPLIER)


# Single statements that fail late


def failing_update(alias: str, rows: int) -> None:
    """Violate a check constraint in the last row."""
    Price.objects.using(alias).update(cents=F("cents") - 1)


def failing_delete(alias: str, rows: int) -> None:
    """Delete all products, including the product that has an order.

    `QuerySet.delete()` would send the rows instead of the statement if it lost the write lock.
    """
    Product.objects.filter(pk__gt=0)._raw_delete(alias)


# Failing migrations


def failing_rebuild(alias: str, rows: int) -> None:
    """Add a constraint that the last row violates."""
    is_not_free = models.CheckConstraint(condition=models.Q(cents__gt=0), name="is_not_free")
    with connections[alias].execute_wrapper(_record_spill_of_table_copy):
        _migrate(alias, migrations.AddConstraint("Price", is_not_free))


def _record_spill_of_table_copy(
    execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    database = Path(context["connection"].settings_dict["NAME"])
    is_copy = sql.startswith('INSERT INTO "new__')
    with recording_spill(database, MIGRATE) if is_copy else nullcontext():
        return execute(sql, params, many, context)


def failing_data_step(alias: str, rows: int) -> None:
    """Add a column and import products, of which the last has no supplier."""

    def step() -> None:
        _execute(alias, "ALTER TABLE heavy_price ADD COLUMN currency text")
        _import_products(alias, rows, last_supplier=MISSING_SUPPLIER)

    _migrate_with_foreign_keys(alias, step)


def failing_drop(alias: str, rows: int) -> None:
    """Drop a table that an order refers to. SQLite reports the error only at COMMIT."""

    def step() -> None:
        _execute(alias, "CREATE INDEX heavy_price_cents ON heavy_price (cents, code)")
        _execute(alias, "DROP TABLE heavy_product")

    _migrate_with_foreign_keys(alias, step)


def _execute(alias: str, sql: str) -> None:
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)


def _migrate_with_foreign_keys(alias: str, step: Callable[[], None]) -> None:
    """Run a step of a migration in its own transaction, and leave its foreign keys to the applier.

    In an atomic migration, Django checks all foreign keys itself, so nothing would be proposed.
    """

    def run(apps: object, schema_editor: object) -> None:
        connections[alias].enable_constraint_checking()
        with transaction.atomic(alias):
            step()

    _migrate(alias, migrations.RunPython(run), atomic=False)


def _migrate(alias: str, *operations: Operation, atomic: bool = True) -> None:
    """Run `migrate` for a migration that consists of these operations."""
    MigrationRecorder(connections[alias]).record_unapplied("heavy", "0002_attempt")
    migration = import_module(f"{__package__}.migrations.0002_attempt").Migration
    with (
        mock.patch.multiple(migration, operations=operations, atomic=atomic),
        mock.patch.multiple(migration_lease, LEASE_MS=LEASE_MS, RENEW_INTERVAL_S=LEASE_MS / 6000),
    ):
        call_command("migrate", "heavy", database=alias, verbosity=0, skip_checks=True)


# Long readers


def begin_reading(alias: str) -> None:
    """Begin a transaction that stays open after this script has returned."""
    _open_transactions.enter_context(transaction_mode("DEFERRED", alias))
    _open_transactions.enter_context(transaction.atomic(alias))


def count_items(alias: str) -> int:
    return Item.objects.using(alias).count()
