"""Across a migration, `restore --missing-rows` gives the right rows or changes nothing.

The oracle is the same day without the deletion. Like most data migrations, those here ignore the
alias of the schema editor.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection, models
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
from tests.raftdjango.ops.missing_rows.test_plan import Backup, sql

pytestmark = pytest.mark.django_db(
    transaction=True, available_apps=["raftdjango", "tests.raftdjango.ops.ledger"]
)
CHANGE = import_module("tests.raftdjango.ops.ledger.migrations.0002_change").Migration
KEYS, CODE = "adds or deletes rows in", "contain custom code"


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
    """Make a backup, lose Ann's payment, go on writing, and migrate."""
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


def put_aside_by_setting(apps: Any, _: Any) -> None:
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
    "runs only on the cluster": (CODE, [RunPython(put_aside_by_setting)]),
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
            code(
                lambda all_: [all_.filter(pk=each.pk).update(uuid=uuid4()) for each in all_.all()]
            ),
            RemoveField("Payment", "id"),
            AlterField("Payment", "uuid", models.UUIDField(primary_key=True)),
        ],
    ),
}
HARMLESS = {"schema", "converts", "fills another table"}


@pytest.mark.parametrize("case", CASES)
def test_rows_come_back_as_if_they_had_not_been_deleted_or_not_at_all(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    why, operations = CASES[case]
    monkeypatch.setattr(CHANGE, "operations", operations)
    day(tmp_path, deletes=False)
    expected = rows()
    clear()
    then = day(tmp_path, deletes=True)
    table = "ledger_receipt" if "ledger_receipt" in expected else "ledger_payment"
    before, refusals = rows(), []

    # An operator who reads the migration trusts a harmless one. Changed keys need no reading.
    for is_trusted in [False, True] if case in HARMLESS or why == KEYS else [False]:
        try:
            then.restore(table, trust_migrations=is_trusted)
        except OperationAborted as refusal:
            refusals.append(str(refusal))
            assert rows() == before
        else:
            assert rows() == expected

    assert len(refusals) == {"": 0, CODE: 1, KEYS: 2}[why]
    assert all(
        why in each and "after ledger.0002_change, which ran at" in each for each in refusals
    )
    assert set(then.migrations) == {"ledger.0002_change"}


def test_a_moment_after_the_migration_needs_no_trust(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [SPLIT])
    day(tmp_path, deletes=False)
    then, expected = Backup(tmp_path), rows()
    sql("DELETE FROM ledger_payment WHERE name = 'Ann'")
    then.restore("ledger_payment")
    assert (rows(), then.migrations) == (expected, [])


def test_a_table_that_a_migration_has_left_without_a_key_is_named(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [RemoveField("Payment", "id")])
    with pytest.raises(OperationAborted, match="ledger_payment has no primary key"):
        day(tmp_path, deletes=True).restore("ledger_payment")


def test_a_squashed_migration_may_have_lost_its_code(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "replaces", [("ledger", "0002_cents")])
    with pytest.raises(OperationAborted, match=CODE):
        day(tmp_path, deletes=True).restore("ledger_payment")


def test_a_migration_that_was_unapplied_is_refused_also_if_it_ran_again(tmp_path: Path) -> None:
    day(tmp_path, deletes=False)
    then = Backup(tmp_path)
    for name in ("0001_initial", "0002_change"):
        migrate(name)
        with pytest.raises(OperationAborted, match=r"unapplied since.*: ledger\.0002_change\."):
            then.restore("ledger_payment", trust_migrations=True)


def test_a_file_that_the_operator_has_migrated_is_taken_as_it_is(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CHANGE, "operations", [TO_CENTS])
    then = day(tmp_path, deletes=True)
    migrate_file("default", tmp_path / "backup", lambda names: None)
    then.restore("ledger_payment")
    assert sql("SELECT amount FROM ledger_payment WHERE name = 'Ann'") == [(300,)]
