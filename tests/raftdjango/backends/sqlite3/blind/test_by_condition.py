"""Tests of UPDATE and DELETE statements that are replicated as a condition instead of as rows.

They must have the same effect as if they were executed locally.
"""

from __future__ import annotations

import datetime as dt
import operator
import random
import sqlite3
from contextlib import closing
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, OperationalError, connection, connections
from django.db.models import (
    BigIntegerField,
    Case,
    CharField,
    DecimalField,
    ExpressionWrapper,
    F,
    FloatField,
    IntegerField,
    Model,
    Q,
    Value,
    When,
)
from django.db.models.expressions import RawSQL
from django.db.models.functions import Coalesce, Upper
from django.db.models.lookups import Exact, GreaterThan, In, LessThan, Range
from django.db.transaction import atomic, set_rollback
from django.test.utils import isolate_apps
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftdjango.backends.sqlite3 import planner
from raftdjango.exceptions import TransactionConflict
from raftdjango.node.applier import ApplyGate
from raftdjango.node.raft.stuck.rejection import OPERATOR_REJECTION_REASON
from raftdjango.testing.cluster import InProcessCluster
from tests.support.backend.blind_models import Everything, NamedKey, Place, Visit
from tests.support.backend.blind_support import both_ways, committed, never_blind, overtake
from tests.support.backend.helpers import elsewhere, raw
from tests.support.flushing import drop_tables
from tests.support.sweeps import sweep_seeds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

ALL = Everything.objects
NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
DELETED_ROWS_MIN = 20
"""Replaces the planner's threshold, so that a large delete needs fewer rows."""

TRAVELS: dict[str, Callable[[], int]] = {
    "all": lambda: ALL.update(char="x"),
    "filter": lambda: ALL.filter(integer=3).update(
        char="x", number=1.5, amount=Decimal("0.258881")
    ),
    "several conditions": lambda: ALL.filter(~Q(char="b") | Q(at__lt=NOW), big__in=[1, 2]).update(
        flag=True
    ),
    "a number as text": lambda: ALL.filter(amount__gt=Decimal("1.25")).update(big=1),
    "F": lambda: ALL.filter(char__isnull=False).update(integer=F("integer") + 1),
    "two columns": lambda: ALL.update(integer=F("big") * 2 - F("integer"), big=F("integer")),
    "a tenth more": lambda: ALL.update(amount=F("amount") * Decimal("1.1")),
    "twice a decimal": lambda: ALL.filter(amount__range=(1, Decimal("2.6"))).update(
        amount=F("amount") * Decimal(2) + F("big")
    ),
    "decimals listed": lambda: ALL.exclude(amount__in=[0, Decimal("1.25888")]).update(big=9),
    "a large number as a float": lambda: ALL.update(big=(F("big") + 2**53) * 1.0),
    "a percent sign": lambda: ALL.update(char=RawSQL("'50%%'", [])),
    "a cast in a text": lambda: ALL.update(char=RawSQL("'CAST((1) AS NUMERIC)'", [])),
    "a float": lambda: ALL.filter(number__gte=0.1).update(number=F("number") - 0.1),
    "columns compared": lambda: ALL.filter(integer__lt=F("big")).update(char=None),
    "case": lambda: ALL.update(char=Case(When(char="a", then=Value("b")), default=Value("c"))),
    "coalesce": lambda: ALL.update(positive=Coalesce("positive", 0)),
    "one more than none": lambda: ALL.update(positive=Coalesce("positive", 0) + 1),
    "foreign key": lambda: Visit.objects.update(place=Place.objects.first()),
}
EXECUTED: dict[str, Callable[[], Any]] = {
    "function": lambda: ALL.update(char=Upper("char")),
    "like": lambda: ALL.filter(char__startswith="a").update(integer=1),
    "subquery": lambda: Visit.objects.filter(place__name="a").update(place=None),
    "text and a number": lambda: ALL.filter(char="a", number__lt=0.5).update(integer=1),
    "text from a number": lambda: ALL.update(char=F("number")),
    "texts added": lambda: ALL.update(text=F("char") + F("text")),
    "a calculated decimal compared": lambda: (
        ALL.alias(total=F("amount") * F("integer")).filter(total__lt=3).update(flag=True)
    ),
    "a calculation within": lambda: ALL.update(at=RawSQL('COALESCE("day", "at", 2 - 1)', [])),
    "a sign": lambda: ALL.update(day=RawSQL('+"at"', [])),
    "a column twice": lambda: Visit.objects.update(place=None, place_id=Place.objects.first().pk),
    "unique": lambda: Place.objects.filter(name="a").update(name="z"),
    "key": lambda: NamedKey.objects.filter(value="v").update(name="z"),
    "generated": lambda: ALL.filter(doubled=6).update(integer=1),
}


@pytest.fixture(autouse=True)
def _low_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planner, "DELETED_ROWS_MIN", DELETED_ROWS_MIN)


@atomic
def fill() -> None:
    """Create a few rows of each model."""
    for name in "ab":
        Visit.objects.create(place=Place.objects.create(name=name))
    NamedKey.objects.create(name="k", value="v")
    for n, char in enumerate(["a", "b", "a", None]):
        amount = Decimal("1.258881") * n
        at = NOW + dt.timedelta(days=n - 2)
        ALL.create(char=char, text="t", integer=n, big=3 - n, number=n / 10, amount=amount, at=at)


def contents(tables: Iterable[str] = ("everything", "visit", "place", "namedkey")) -> list[Any]:
    """All rows, as SQLite stores them."""
    with connection.cursor() as cursor:
        rows = []
        for table in tables:
            cursor.execute(f"SELECT name FROM pragma_table_xinfo('backend_{table}') ORDER BY cid")
            names = ", ".join(f'quote("{name}")' for (name,) in cursor.fetchall())
            cursor.execute(f"SELECT {names} FROM backend_{table} ORDER BY 1")
            rows.append(cursor.fetchall())
        return rows


@both_ways
@pytest.mark.parametrize("change", TRAVELS.values(), ids=TRAVELS)
def test_deterministic_update_is_sent_as_its_condition(
    proposed: list[list[str]], _database: None, change: Callable[[], int]
) -> None:
    fill()
    with atomic(), never_blind():
        executed = change(), contents()
        set_rollback(True)
    assert contents() != executed[1]
    proposed.clear()
    assert (change(), contents()) == executed
    assert proposed == [["ChangeWhere"]]


@committed
@pytest.mark.parametrize("change", EXECUTED.values(), ids=EXECUTED)
def test_update_that_may_differ_between_nodes_is_executed_locally(
    proposed: list[list[str]], change: Callable[[], Any]
) -> None:
    fill()
    proposed.clear()
    change()
    assert len(proposed) == 1
    assert "ChangeWhere" not in proposed[0]


values = {
    "char": st.sampled_from(["", "a", "b", "1.5", "10", None]),
    "integer": st.integers(-3, 3) | st.none(),
    "big": st.integers(-3, 3) | st.sampled_from([2**63 - 1, -(2**63)]),
    "number": st.sampled_from([0.1, 0.3, -1.0, 1e300, None]),
    "amount": st.decimals(-10, 10, places=5) | st.none(),
    "day": st.dates(dt.date(2026, 1, 1), dt.date(2026, 1, 4)),
}
comparison = st.one_of(
    st.tuples(st.sampled_from([f"{name}{how}" for how in ("", "__lt", "__gte")]), strategy)
    for name, strategy in values.items()
)
condition = st.recursive(
    comparison.filter(lambda pair: pair[1] is not None).map(lambda pair: Q(**dict([pair]))),
    lambda inner: st.tuples(inner, inner, st.booleans()).map(
        lambda two: two[0] & two[1] if two[2] else two[0] | ~two[1]
    ),
    max_leaves=4,
)


@committed
@settings(
    max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None
)
@given(
    st.lists(st.fixed_dictionaries(values), min_size=1, max_size=6),
    condition,
    st.fixed_dictionaries({}, optional=values),
)
def test_a_replicated_condition_equals_executing_the_statement(
    proposed: list[list[str]], rows: list[dict[str, Any]], where: Q, changes: dict[str, Any]
) -> None:
    ALL.all().delete()
    ALL.bulk_create(Everything(**row, text=text) for row in rows for text in "ab")
    proposed.clear()
    changes = changes | {"level": F("level") + 1}
    count = ALL.filter(text="a").filter(where).update(**changes)
    with never_blind():
        assert ALL.filter(text="b").filter(where).update(**changes) == count
    a, b = (list(ALL.filter(text=text).order_by("pk").values_list(*values)) for text in "ab")
    assert a == b


NUMBERS = [0, 1, 5, 10, -2, 2**53 + 1, 1.0, 1.5, 0.1, *map(Decimal, ["5", "5.00", "10", "1.50"])]
TEXTS = ["1.5", "1.50", "10", "5", "9.5", "a"]
KINDS = [BigIntegerField(), FloatField(), DecimalField(max_digits=30, decimal_places=5)]
NUMERIC_COLUMNS = ["integer", "big", "number", "amount"]


class Expressions:
    """Generates random expressions of numbers and numeric strings, with any output field."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.mixes = seed % 2

    def value(self):
        return self.rng.choice(NUMBERS + TEXTS * self.mixes)

    def column(self):
        return self.rng.choice(NUMERIC_COLUMNS * 3 + ["char"] * self.mixes)

    def any(self, depth):
        rng = self.rng
        kind = rng.choice(KINDS + [CharField()] * self.mixes)
        how = rng.choice("ffv" + "ccccwo" * (depth > 0))
        if how in "fv":
            return F(self.column()) if how == "f" else Value(self.value())
        first, second = self.any(depth - 1), self.any(depth - 1)
        if how == "w":
            return Case(When(self.condition(0), then=first), default=second, output_field=kind)
        if how == "o":
            return Coalesce(first, second, output_field=kind)
        made = rng.choice([operator.add, operator.sub, operator.mul])(first, second)
        made.output_field = kind
        return made if rng.random() < 0.8 else ExpressionWrapper(made, kind)

    def condition(self, depth):
        rng = self.rng
        left = self.any(depth)
        lookup = rng.choice([Exact, LessThan, GreaterThan, In, Range])
        sides = [rng.choice(NUMBERS) if rng.random() < 0.7 else self.any(0) for _ in range(2)]
        if self.mixes and rng.random() < 0.5:
            sides = [Value(rng.choice(TEXTS)) for _ in sides]
        made = Q(lookup(left, sides if lookup in {In, Range} else sides[0]))
        return made if rng.random() < 0.7 else made | ~self.condition(0)


@pytest.mark.extended
@committed
@sweep_seeds(4, quick=1)
def test_random_expression_sent_as_condition_matches_local_execution(proposed, seed):
    expressions = Expressions(seed)
    travelled = 0
    rng = expressions.rng
    rows = [
        Everything(
            pk=pk,
            char=rng.choice(TEXTS),
            integer=rng.choice([None, 1, 5, 10]),
            big=rng.choice([-2, 1, 5, 2**53 + 1]),
            number=rng.choice([None, 0.1, 1.5, 5.0]),
            amount=rng.choice([None, 1, 10, Decimal("1.5")]),
        )
        for pk in range(1, 9)
    ]
    for _ in range(250):
        with atomic():
            ALL.all().delete()
            ALL.bulk_create(rows)
        where = expressions.condition(2) if rng.random() < 0.6 else Q()
        changes = {"level": 1} if where else {expressions.column(): expressions.any(2)}
        with atomic(), never_blind():
            executed = ALL.filter(where).update(**changes), contents(["everything"])
            set_rollback(True)
        proposed.clear()
        replicated = ALL.filter(where).update(**changes), contents(["everything"])
        assert replicated == executed, (where, changes)
        travelled += proposed == [["ChangeWhere"]]
    assert travelled > 50


@committed
def test_a_large_delete_by_a_calculated_decimal_leaves_other_rows():
    count = DELETED_ROWS_MIN
    ALL.bulk_create([Everything(amount=10, integer=n) for n in (1, 50) for _ in range(count)])
    cheap = ALL.alias(total=F("amount") * F("integer")).filter(total__lt=100)
    assert cheap.delete()[0] == count
    assert list(ALL.values_list("integer", flat=True)) == [50] * count


@committed
def test_delete_with_limit_is_executed_locally(proposed):
    """Which rows a LIMIT selects depends on each node's query plan."""
    fill()
    proposed.clear()
    try:
        with connection.cursor() as cursor:
            cursor.execute('DELETE FROM "backend_everything" LIMIT 1', ())
    except OperationalError:
        # Some builds of SQLite do not support this syntax, although they list its compile option.
        with closing(sqlite3.connect(":memory:")) as stock:
            stock.execute("CREATE TABLE t (a)")
            with pytest.raises(sqlite3.OperationalError, match="syntax error"):
                stock.execute("DELETE FROM t LIMIT 1")
        assert proposed == []
    else:
        assert proposed == [["Delete"]]


@committed
def test_constraint_error_has_sqlites_message(proposed: list[list[str]]) -> None:
    fill()
    ALL.update(positive=F("integer"))
    proposed.clear()
    with pytest.raises(IntegrityError, match="CHECK constraint failed: positive"):
        ALL.update(positive=F("positive") - 1)
    assert proposed[0] == ["ChangeWhere"]
    assert ALL.filter(positive=3).exists()


@committed
def test_foreign_keys_are_checked() -> None:
    fill()
    with pytest.raises(IntegrityError, match="FOREIGN KEY"):
        Visit.objects.update(place=99)
    assert not Visit.objects.filter(place=99).exists()


def many() -> None:
    """Create enough rows for `delete()` to send its condition instead of the rows."""
    ALL.bulk_create([Everything(char="a", integer=n) for n in range(DELETED_ROWS_MIN)])
    ALL.create(char="b")


def change_the_schema() -> None:
    elsewhere(lambda: (raw("CREATE TABLE odd (id integer PRIMARY KEY)"), raw("DROP TABLE odd")))


@committed
def test_update_is_still_sent_as_its_condition_after_a_schema_change(proposed):
    many()
    ALL.filter(char="a").update(big=1)
    change_the_schema()
    proposed.clear()
    assert ALL.filter(char="a").update(big=2) == DELETED_ROWS_MIN
    assert proposed == [["ChangeWhere"]]


@committed
@pytest.mark.parametrize("mode", [None, "IMMEDIATE", "DEFERRED"])
@pytest.mark.parametrize(
    "before", [list, connections.close_all, change_the_schema], ids=["known", "new", "changed"]
)
def test_large_delete_is_sent_as_its_condition(proposed, monkeypatch, mode, before):
    many()
    before()
    connection.ensure_connection()
    monkeypatch.setattr(connection, "transaction_mode", mode)
    proposed.clear()
    deleted = ALL.filter(char="a").delete()
    assert deleted == (DELETED_ROWS_MIN, {"backend.Everything": DELETED_ROWS_MIN})
    assert proposed == [["ChangeWhere"]]
    assert ALL.get().char == "b"


@committed
def test_later_statements_in_the_transaction_see_a_large_delete(proposed: list[list[str]]) -> None:
    many()
    proposed.clear()
    with atomic(savepoint=False):
        ALL.filter(char="a")._raw_delete("default")  # A cascading delete() starts this way.
        assert ALL.get().char == "b"
        ALL.create(char="c")
    assert ALL.count() == 2
    assert set(proposed[0]) == {"Delete", "Insert"}
    with pytest.raises(ZeroDivisionError), atomic():
        ALL.filter(char__isnull=False).delete()
        1 / 0
    assert ALL.count() == 2


@committed
def test_large_delete_conflicts_if_a_row_was_deleted_concurrently() -> None:
    many()
    overtake(lambda: ALL.filter(integer=0).delete())
    with pytest.raises(TransactionConflict):
        ALL.filter(char="a").delete()
    assert ALL.count() == DELETED_ROWS_MIN


@committed
@pytest.mark.parametrize("where", [Q(), Q(char="a") | Q(char="b")], ids=["all", "some"])
def test_large_delete_conflicts_if_a_matching_row_was_inserted(where):
    many()
    overtake(lambda: ALL.create(char="a", text="new"))
    with pytest.raises(TransactionConflict):
        ALL.filter(where).delete()
    assert ALL.count() == DELETED_ROWS_MIN + 2


@committed
def test_a_row_that_no_longer_meets_the_condition_is_a_conflict():
    many()
    overtake(lambda: ALL.filter(integer=0).update(char="kept"))
    with pytest.raises(TransactionConflict):
        ALL.filter(char="a").delete()
    assert ALL.count() == DELETED_ROWS_MIN + 1


@committed
def test_a_large_delete_that_loses_the_lock_to_other_rows_is_replayed():
    many()
    overtake(lambda: ALL.create(char="b"))
    assert ALL.filter(char="a").delete()[0] == DELETED_ROWS_MIN
    assert [row.char for row in ALL.all()] == ["b", "b"]


@committed
def test_large_delete_conflicts_if_a_migration_renumbered_rowids():
    NamedKey.objects.bulk_create(NamedKey(name=f"k{n}") for n in range(DELETED_ROWS_MIN + 1))
    NamedKey.objects.filter(name="k0").delete()

    def renumber_and_create():
        with connection.schema_editor() as editor:
            editor._remake_table(NamedKey)
        NamedKey.objects.create(name="new")

    overtake(renumber_and_create)
    with pytest.raises(TransactionConflict):
        NamedKey.objects.all().delete()
    assert NamedKey.objects.count() == DELETED_ROWS_MIN + 1


@pytest.fixture
def model_of(transactional_db):
    """Return a factory for a table `odd` with the primary key `id`, and a model for it."""

    def make(columns, key):
        raw(f"CREATE TABLE odd ({columns})")
        with isolate_apps("tests.support.backend"):
            meta = type("Meta", (), {"db_table": "odd", "app_label": "backend"})
            fields = {"id": key, "other": IntegerField(null=True)}
            return type("Odd", (Model,), {**fields, "Meta": meta, "__module__": __name__})

    yield make
    drop_tables("odd")


def test_large_delete_can_cascade_within_its_table(model_of):
    columns = "id integer PRIMARY KEY, other integer REFERENCES odd ON DELETE CASCADE"
    odd = model_of(columns, IntegerField(primary_key=True)).objects
    count = DELETED_ROWS_MIN
    odd.bulk_create(odd.model(n, 1 if n > 1 else None) for n in range(1, count + 1))
    odd.filter(pk__gt=0).delete()
    assert not odd.exists()


def test_keys_that_a_collation_makes_equal_count_once(model_of):
    columns = "id text NOT NULL PRIMARY KEY COLLATE NOCASE, other integer"
    odd = model_of(columns, CharField(primary_key=True)).objects
    odd.create(id="a")
    assert odd.filter(pk__in=["a", "A"]).update(other=1) == 1


def test_a_change_that_the_nodes_have_rejected_is_not_sent_again(model_of, monkeypatch):
    odd = model_of("id integer PRIMARY KEY, other integer", IntegerField(primary_key=True)).objects
    odd.create(id=1, other=1)
    applier = InProcessCluster.of(str(connection.settings_dict["NAME"])).applier
    monkeypatch.setattr(
        applier, "gate", ApplyGate({applier.state.applied_index + 1: OPERATOR_REJECTION_REASON})
    )
    with pytest.raises(OperationalError, match="an operator rejected it"):
        odd.filter(other__gt=0).update(other=2)
    assert odd.get().other == 1


def test_a_short_statement_that_is_nested_too_deeply_never_reaches_the_nodes(model_of):
    """Before 3.46, SQLite's parser stack holds 100 items. The nodes' SQL nests a level deeper."""
    odd = model_of("id integer PRIMARY KEY, other integer", IntegerField(primary_key=True)).objects
    odd.create(id=1, other=1)
    value = F("other")
    for _ in range(40):
        value = 0 + value
        try:
            assert odd.update(other=value) == 1
        except OperationalError as error:
            assert str(error) == "parser stack overflow"


@committed
def test_update_that_sqlite_cannot_compile_is_never_proposed(proposed):
    with pytest.raises(OperationalError, match="wrong number of arguments"):
        raw('UPDATE "backend_account" SET "balance" = IFNULL(%s)', [1])
    assert not proposed
