"""Across a migration, `restore --missing-rows` restores the correct rows or changes nothing.

The expected rows come from running the same scenario without the deletion. Like most data
migrations, the migrations in these tests ignore the schema editor's database alias.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection, connections, models
from django.db.migrations import (
    AddField,
    AddIndex,
    AlterField,
    AlterModelTable,
    CreateModel,
    RemoveField,
    RenameField,
    RunPython,
    RunSQL,
    SeparateDatabaseAndState,
)
from django.db.migrations.executor import MigrationExecutor
from django.test import modify_settings

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.migrating import migrate_file
from tests.raftdjango.ops.missing_rows.store_database import Backup, sql

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(
        transaction=True, available_apps=["raftdjango", "tests.raftdjango.ops.ledger"]
    ),
]
CHANGE = import_module("tests.raftdjango.ops.ledger.migrations.0002_change").Migration
KEYS = "adds or deletes rows in"
CODE = "contain custom code"


@pytest.fixture(scope="module", autouse=True)
def installed(django_db_setup: None) -> Iterator[None]:
    with modify_settings(INSTALLED_APPS={"append": "tests.raftdjango.ops.ledger"}):
        yield


@pytest.fixture(autouse=True)
def _cleared() -> Iterator[None]:
    yield
    clear()


def tables() -> list[str]:
    return [name for name in connection.introspection.table_names() if name.startswith("ledger_")]


def clear() -> None:
    with connection.constraint_checks_disabled():
        sql(*(f"DROP TABLE {name}" for name in tables()), "SELECT 1")
    sql("DELETE FROM django_migrations WHERE app = 'ledger'")


def migrate(name: str) -> None:
    MigrationExecutor(connection).migrate([("ledger", name)])


def rows() -> dict[str, list[Any]]:
    return {name: sorted(sql(f"SELECT * FROM {name}"), key=repr) for name in tables()}


def day(directory: Path, *, deletes: bool) -> Backup:
    """Make a backup, delete Ann's payment if `deletes` is set, write more rows, and migrate."""
    migrate("0001_initial")
    sql(
        "INSERT INTO ledger_account VALUES (1, 'shop')",
        "INSERT INTO ledger_payment VALUES (1, 'Ann', 3, 1), (2, 'Bob', 4, 1), (3, 'Cem', 5, 1)",
    )
    then = Backup(directory)
    sql(
        f"DELETE FROM ledger_payment WHERE id = 1 AND {deletes:d}",
        "INSERT INTO ledger_payment VALUES (4, 'Dan', 6, 1)",
        "UPDATE ledger_payment SET amount = 0 WHERE id = 2",
        "INSERT INTO ledger_setting VALUES (1, 'Cem')",
    )
    migrate("0002_change")
    return then


def code(function: Any) -> RunPython:
    return RunPython(lambda apps, _: function(apps.get_model("ledger", "Payment").objects))


def number(payments: Any) -> None:
    for at, payment in enumerate(payments.order_by("pk")):
        payment.amount = at
        payment.save()


def copy_payments(apps: Any, _: Any) -> None:
    for payment in apps.get_model("ledger", "Payment").objects.order_by("pk"):
        apps.get_model("ledger", "Setting").objects.create(name=payment.name)


def delete_payments_named_in_settings(apps: Any, _: Any) -> None:
    for setting in apps.get_model("ledger", "Setting").objects.all():
        apps.get_model("ledger", "Payment").objects.filter(name=setting.name).delete()


def new_account() -> int:
    return int(sql("INSERT INTO ledger_account (name) VALUES ('new') RETURNING id")[0][0])


TO_CENTS = code(lambda payments: payments.update(amount=models.F("amount") * 100))
SPLIT = RunSQL("INSERT INTO ledger_payment (name, amount) SELECT name, 1 FROM ledger_payment")
CASES: dict[str, tuple[str, list[Any]]] = {
    "schema": (
        "",
        [
            RenameField("Payment", "amount", "euros"),
            AlterField("Payment", "id", models.BigAutoField(primary_key=True)),
            RenameField("Payment", "id", "number"),
            AddField("Payment", "unit", models.TextField(default="EUR"), False),
            AddIndex("Payment", models.Index(fields=["name"], name="by_name")),
            AlterModelTable("Payment", "ledger_receipt"),
            RunPython(RunPython.noop),
            SeparateDatabaseAndState(),
        ],
    ),
    "converts": (CODE, [TO_CENTS]),
    "fills another table": (CODE, [RunSQL("INSERT INTO ledger_setting VALUES (9, 'x')")]),
    "numbers": (CODE, [code(number)]),
    "runs only on the cluster": (CODE, [RunPython(delete_payments_named_in_settings)]),
    "adds": (KEYS, [SPLIT]),
    "adds, then renames": (KEYS, [SPLIT, AlterModelTable("Payment", "ledger_receipt")]),
    "deletes": (KEYS, [code(lambda payments: payments.filter(amount=0).delete())]),
    "changes keys": (KEYS, [RunSQL("UPDATE ledger_payment SET id = 10 * id + amount")]),
    "copies": (KEYS, [RunPython(copy_payments)]),
    "makes parents": (
        KEYS,
        [
            RunSQL("INSERT INTO ledger_account (name) VALUES ('new')"),
            SeparateDatabaseAndState([TO_CENTS]),
        ],
    ),
    "makes children": (
        KEYS,
        [
            CreateModel("Note", [("payment", models.ForeignKey("Payment", models.CASCADE))]),
            RunSQL("INSERT INTO ledger_note (payment_id) SELECT id FROM ledger_payment"),
        ],
    ),
    "default makes a parent": (
        KEYS,
        [
            AddField(
                "Payment", "to", models.ForeignKey("Account", models.CASCADE, default=new_account)
            )
        ],
    ),
    "new automatic key": (
        KEYS,
        [
            RemoveField("Payment", "id"),
            AddField("Payment", "id", models.AutoField(primary_key=True)),
        ],
    ),
    "random key": (
        KEYS,
        [
            AddField("Payment", "uuid", models.UUIDField(null=True)),
            code(lambda all_: [all_.filter(pk=row.pk).update(uuid=uuid4()) for row in all_.all()]),
            RemoveField("Payment", "id"),
            AlterField("Payment", "uuid", models.UUIDField(primary_key=True)),
        ],
    ),
}
HARMLESS = {"schema", "converts", "fills another table"}


@pytest.mark.parametrize("case", CASES)
def test_restore_across_a_migration_is_exact_or_changes_nothing(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reason, operations = CASES[case]
    monkeypatch.setattr(CHANGE, "operations", operations)
    day(tmp_path, deletes=False)
    expected = rows()
    clear()
    then = day(tmp_path, deletes=True)
    table = "ledger_receipt" if "ledger_receipt" in expected else "ledger_payment"
    before = rows()
    errors = []

    # The operator trusts harmless migrations. Changed keys are rejected even when trusted.
    for is_trusted in [False, True] if case in HARMLESS or reason == KEYS else [False]:
        try:
            then.restore(table, trust_migrations=is_trusted)
        except OperationAborted as error:
            errors.append(str(error))
            assert rows() == before
        else:
            assert rows() == expected

    assert len(errors) == {"": 0, CODE: 1, KEYS: 2}[reason]
    assert all(
        reason in message and "after ledger.0002_change, which ran at" in message
        for message in errors
    )
    assert set(then.migrations) == {"ledger.0002_change"}


def test_restore_point_after_the_migration_needs_no_trust(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [SPLIT])
    day(tmp_path, deletes=False)
    then = Backup(tmp_path)
    expected = rows()
    sql("DELETE FROM ledger_payment WHERE name = 'Ann'")
    then.restore("ledger_payment")
    assert (rows(), then.migrations) == (expected, [])


def test_table_without_a_primary_key_after_migration_is_rejected(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [RemoveField("Payment", "id")])
    with pytest.raises(OperationAborted, match="ledger_payment has no primary key"):
        day(tmp_path, deletes=True).restore("ledger_payment")


def test_squashed_migration_is_treated_as_custom_code(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "replaces", [("ledger", "0002_cents")])
    with pytest.raises(OperationAborted, match=CODE):
        day(tmp_path, deletes=True).restore("ledger_payment")


def test_unapplied_migration_aborts_restore_even_if_reapplied(tmp_path: Path) -> None:
    day(tmp_path, deletes=False)
    then = Backup(tmp_path)
    for name in ("0001_initial", "0002_change"):
        migrate(name)
        with pytest.raises(OperationAborted, match=r"unapplied since.*: ledger\.0002_change\."):
            then.restore("ledger_payment", trust_migrations=True)


def test_backup_migrated_by_the_operator_is_accepted(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [TO_CENTS])
    then = day(tmp_path, deletes=True)
    migrate_file("default", tmp_path / "backup", lambda names: None)
    then.restore("ledger_payment")
    assert sql("SELECT amount FROM ledger_payment WHERE name = 'Ann'") == [(300,)]


def test_migration_of_the_backup_cannot_write_to_the_cluster(tmp_path, monkeypatch) -> None:
    cluster_connection = connections["default"]

    def convert(*_: Any) -> None:
        with cluster_connection.cursor() as cursor:
            cursor.execute("UPDATE ledger_payment SET amount = amount * 100")

    monkeypatch.setattr(CHANGE, "operations", [RunPython(convert)])
    then = day(tmp_path, deletes=True)
    before = rows()
    with pytest.raises(OperationAborted, match="tried to access another database"):
        then.restore("ledger_payment", trust_migrations=True)
    assert rows() == before


@pytest.mark.parametrize("case", ["unrecorded", "partly in the backup"])
def test_squashing_does_not_hide_a_data_migration(tmp_path, monkeypatch, case) -> None:
    """Django plans nothing in these cases, so the restored amount would still be in euros."""
    monkeypatch.setattr(CHANGE, "operations", [TO_CENTS])
    monkeypatch.setattr(CHANGE, "replaces", [("ledger", "0002_cents")])
    then = day(tmp_path, deletes=True)
    if case == "unrecorded":  # `migrate` has not run since the migrations were squashed.
        sql("DELETE FROM django_migrations WHERE app = 'ledger' AND name = '0002_change'")
    else:
        monkeypatch.setattr(CHANGE, "dependencies", [])
        monkeypatch.setattr(CHANGE, "replaces", [("ledger", "0001_initial"), *CHANGE.replaces])
    before = rows()
    with pytest.raises(OperationAborted, match=r"squashed.*: ledger\.0002_cents\."):
        then.restore("ledger_payment", trust_migrations=True)
    assert rows() == before
    if case == "unrecorded":
        migrate("0002_change")
        then.restore("ledger_payment", trust_migrations=True)
        assert sql("SELECT amount FROM ledger_payment WHERE name = 'Ann'") == [(300,)]


def test_squashing_migrations_that_the_backup_has_is_harmless(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "replaces", [("ledger", "0002_cents")])
    day(tmp_path, deletes=False)
    sql("DELETE FROM django_migrations WHERE app = 'ledger' AND name = '0002_change'")
    then = Backup(tmp_path)
    expected = rows()
    migrate("0002_change")
    sql("DELETE FROM ledger_payment")
    then.restore("ledger_payment")
    assert (rows(), then.migrations) == (expected, [])
