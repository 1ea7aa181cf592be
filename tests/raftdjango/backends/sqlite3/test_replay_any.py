"""Tests that interleaved transactions are equivalent to a serial run in commit order.

Each transaction yields at random points to other transactions, which may yield in turn. Their
results and the final rows are compared with a run on Django's own SQLite backend.
"""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, connection, connections, transaction
from django.db.models import F, OuterRef, Subquery, Sum
from hypothesis import HealthCheck, event, example, given, settings
from hypothesis import strategies as st

from raftdjango.backends.node_client import Outcome
from raftdjango.exceptions import TransactionConflict
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import give_way, given_way_at, lose_lock
from tests.support.backend.helpers import elsewhere, far_key
from tests.support.backend.large_changes import every_change_is_large
from tests.support.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable

    Step = tuple[Any, ...]

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "plain"]),
]
BASE = far_key()

keys = st.integers(0, 2)
values = st.integers(0, 2)


class Run:
    """Runs one transaction's steps on one database and records their results."""

    def __init__(self, alias: str, told: list[Any] | None = None) -> None:
        self.alias = alias
        self.told: list[Any] = []
        self.acts_on = self.told if told is None else told
        """The results of the first run, on which later steps base their decisions."""
        self.later: list[Callable[[], Any]] = []
        self.last: Any = None
        """The cursor of the last raw INSERT."""

    def execute(self, steps: list[Step]) -> None:
        for name, *arguments in steps:
            self.told.append(STEPS[name](self, *arguments))

    def interrupted(self, inner: Step, skip: int) -> Any:
        """Execute a step, and force a yield in the middle of it if the write lock is held."""
        with given_way_at("", skip=skip) if self.alias == "default" else nullcontext():
            return STEPS[inner[0]](self, *inner[1:])

    def ask_later(self) -> None:
        """Fetch the cursor results that the steps left for the end of the transaction."""
        self.told.extend([ask() for ask in self.later])

    def accounts(self) -> Any:
        return Account.objects.using(self.alias)

    def account(self, key: int) -> Any:
        return self.accounts().filter(name=str(key))

    def raw(self, sql: str, *parameters: Any, many: bool = False) -> Any:
        cursor = connections[self.alias].cursor()
        (cursor.executemany if many else cursor.execute)(sql, parameters)
        return cursor

    def attempt(self, do: Callable[[], Any]) -> Any:
        """Call `do` in a savepoint. Return its result, or the message of an IntegrityError."""
        try:
            with transaction.atomic(using=self.alias):
                return do()
        except IntegrityError as error:
            return str(error)

    # -- reads ----------------------------------------------------------------------------------

    def get(self, key: int) -> Any:
        return list(self.account(key).values_list("name", "balance"))

    def where(self, value: int) -> Any:
        return list(self.accounts().filter(balance=value).order_by("name").values_list("name"))

    def count(self, value: int) -> Any:
        return self.accounts().filter(balance__gte=value).count()

    def iterate(self) -> Any:
        return [a.balance for a in self.accounts().order_by("name").iterator()]

    def sum(self) -> Any:
        return Booking.objects.using(self.alias).aggregate(sum=Sum("amount"))["sum"]

    def lock(self, key: int) -> Any:
        return [a.balance for a in self.account(key).select_for_update()]

    def half(self) -> Any:
        cursor = self.raw("SELECT name, balance FROM backend_account ORDER BY name")
        first = cursor.fetchone()
        if self.alias == "plain":
            # Fetch now, or the stock cursor would see rows that are written later.
            rest = cursor.fetchall()
            self.later.append(lambda: rest)
        else:
            self.later.append(cursor.fetchall)
        return first

    # -- writes ---------------------------------------------------------------------------------

    def set(self, key: int, value: int) -> Any:
        return self.account(key).update(balance=value)

    def bump(self, key: int) -> Any:
        return self.account(key).update(balance=F("balance") + 1)

    def save(self, key: int) -> Any:
        """Read a row, compute a new value in Python, and write it back by primary key."""
        for account in self.account(key):
            account.balance += 1
            account.save()

    def set_where(self, value: int, new: int, asks: bool) -> Any:
        cursor = self.raw("UPDATE backend_account SET balance = %s WHERE balance = %s", new, value)
        if asks:
            self.later.append(lambda: cursor.rowcount)

    def sum_up(self) -> Any:
        """Set balances from another table, by summing each account's bookings."""
        sums = Booking.objects.using(self.alias).filter(account=OuterRef("pk")).values("account")
        sums = sums.annotate(sum=Sum("amount")).values("sum")
        self.accounts().filter(booking__isnull=False).update(balance=Subquery(sums))

    def book(self, key: int, amount: int) -> Any:
        for account in self.account(key):
            Booking.objects.using(self.alias).create(account=account, amount=amount)

    def book_where(self, value: int) -> Any:
        sql = (
            "INSERT INTO backend_booking (account_id, amount, note)"
            " SELECT id, balance + 1, '' FROM backend_account WHERE balance = %s"
        )
        return self.raw(sql, value).rowcount

    def drop(self, key: int) -> Any:
        return self.account(key).delete()[0]

    def add(self, key: int, value: int) -> Any:
        made = self.attempt(lambda: self.accounts().create(name=str(key), balance=value))
        return made if isinstance(made, str) else "made"

    def get_or_add(self, key: int, value: int) -> Any:
        found, made = self.accounts().get_or_create(name=str(key), defaults={"balance": value})
        return found.balance, made

    def update_or_add(self, key: int, value: int) -> Any:
        return self.accounts().update_or_create(name=str(key), defaults={"balance": value})[1]

    def add_raw(self, key: int, value: int) -> Any:
        """Insert a row with raw SQL, leaving SQLite to choose the primary key."""

        def do() -> None:
            sql = "INSERT INTO backend_account (name, balance) VALUES (%s, %s)"
            self.last = self.raw(sql, str(key), value)

        return self.attempt(do)

    def book_last(self) -> Any:
        """Create a booking for the account that `add_raw()` inserted last."""
        if self.last is not None:
            pk = self.last.lastrowid
            found = self.accounts().filter(pk=pk).values_list("name")
            if found:
                Booking.objects.using(self.alias).create(account_id=pk, amount=1)
            return list(found)
        return None

    def upsert(self, key: int, value: int) -> Any:
        sql = (
            "INSERT INTO backend_account (name, balance) VALUES (%s, %s)"
            " ON CONFLICT (name) DO UPDATE SET balance = balance + 1 RETURNING balance"
        )
        return self.raw(sql, str(key), value).fetchall()

    def add_several(self, how: str, value: int) -> Any:
        """Insert rows that may already exist, and then mutate the parameters."""
        rows = [["0", value], ["2", value], ["1", value]]
        sql = f"INSERT {how} INTO backend_account (name, balance) VALUES (%s, %s)"
        told = self.attempt(lambda: self.raw(sql, *rows, many=True).rowcount)
        for row in rows:
            row[0] = "changed"
        return told

    def write_what_was_seen(self, key: int) -> Any:
        seen = self.acts_on[: len(self.told)]
        return self.account(key).update(balance=len(repr(seen)) % 7)

    def undo(self, inner: Step) -> Any:
        with transaction.atomic(using=self.alias):
            told = STEPS[inner[0]](self, *inner[1:])
            transaction.set_rollback(True, using=self.alias)
        return told


STEPS: dict[str, Callable[..., Any]] = {
    name: function
    for name, function in vars(Run).items()
    if callable(function) and not name.startswith("_")
}
reading = st.one_of(
    *(st.tuples(st.just(name), keys) for name in ("get", "where", "count", "lock")),
    *(st.tuples(st.just(name)) for name in ("iterate", "sum", "half")),
)
writing = st.one_of(
    *(st.tuples(st.just(name), keys) for name in ("bump", "save", "drop", "book_where")),
    *(
        st.tuples(st.just(name), keys, values)
        for name in ("set", "book", "add", "get_or_add", "update_or_add", "add_raw", "upsert")
    ),
    st.tuples(st.just("sum_up")),
    st.tuples(st.just("book_last")),
    st.tuples(st.just("write_what_was_seen"), keys),
    st.tuples(st.just("add_several"), st.sampled_from(["", "OR IGNORE", "OR REPLACE"]), values),
    st.tuples(st.just("set_where"), values, values, st.booleans()),
)
steps = reading | writing | st.tuples(st.just("undo"), writing)
interrupted = st.tuples(st.just("interrupted"), steps, st.integers(0, 12))
AWAY = ("away",)
ORDINARY = "IMMEDIATE", True


def blocks(others: Any) -> Any:
    """Generate steps interleaved with other transactions, which may also precede the commit."""
    between = st.just(AWAY) | interrupted | st.tuples(st.just("others"), others)
    return st.tuples(
        st.lists(steps | between, min_size=2, max_size=6), st.lists(others, max_size=1)
    )


innermost = st.tuples(st.lists(steps, min_size=1, max_size=2), st.just([]))
plans = blocks(innermost | blocks(innermost))


class Others:
    """Runs transactions, each on its thread's connection, and records them in commit order."""

    def __init__(self, mode: str, warned: bool) -> None:
        self.mode = mode
        self.warned = warned
        self.done: list[tuple[list[Step], list[Any], str]] = []
        self.committed = self.lost = 0

    def run(self, block: tuple[list[Step], list[Any]]) -> None:
        """Run a transaction. It may conflict only if another transaction has committed."""
        plan, late = block
        before = self.committed
        run = Run("default")
        failure = ""
        with self.coming_before_the_commit(late):
            try:
                with transaction_mode(self.mode), transaction.atomic():
                    for step in plan:
                        if step[0] in {"away", "others"}:
                            self.give_way(step)
                        else:
                            run.execute([step])
                    # Write a row that no step reads, so that the transaction always has an entry.
                    Tag.objects.create(slug=str(far_key()))
                    run.ask_later()
            except TransactionConflict:
                assert self.committed > before
                self.lost += 1
                return
            except IntegrityError as error:
                failure = str(error)  # The transaction replaced rows that other rows refer to.
        steps = [step for step in plan if step[0] not in {"away", "others"}]
        self.done.append((steps, run.told, failure))
        if not failure:
            self.committed += 1

    def give_way(self, step: Step) -> None:
        if not self.warned:
            lose_lock()
        give_way()
        lose_lock()  # The interleaved transactions must not wait for this transaction's row locks.
        for other in step[1:]:
            elsewhere(partial(self.run, other))

    def coming_before_the_commit(self, late: list[Any]) -> ExitStack:
        connection.ensure_connection()
        client = connection.replication.client
        late = list(late)

        def propose(proposal_id: bytes, command: bytes, **how: Any) -> Outcome:
            # Ignore proposals that lease keys, which have a different id.
            while late and proposal_id == connection.replication.transaction.lock.token:
                lose_lock()
                elsewhere(lambda: self.run(late.pop()))
            return InProcessClient.propose(client, proposal_id, command, **how)

        client.propose = propose
        stack = ExitStack()
        stack.callback(lambda: client.__dict__.pop("propose", None))
        return stack


def contents(alias: str) -> list[Any]:
    accounts = Account.objects.using(alias)
    bookings = Booking.objects.using(alias)
    return [
        sorted(accounts.values_list("name", "balance")),
        sorted(bookings.values_list("account__name", "amount")),
    ]


def reset_data(alias: str) -> None:
    for model in (Booking, Account):
        model.objects.using(alias).all().delete()
    Account.objects.using(alias).bulk_create(Account(name=str(n), balance=n) for n in range(2))


def after(*others: Step) -> Step:
    """Return a step in which another transaction executes these steps."""
    return "others", (list(others), [])


@pytest.fixture(params=[nullcontext, every_change_is_large])
def _threshold(request):
    connection.close()  # The threshold is part of the connection's capture triggers.
    with request.param():
        yield
    connection.close()


@pytest.mark.usefixtures("_threshold")
@settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(plans, st.sampled_from(["IMMEDIATE", "DEFERRED"]), st.booleans())
@example(([("book", 1, 1), ("sum_up",), ("get", 1), after(("book", 1, 2))], []), *ORDINARY)
@example(([("set_where", 0, 2, True), after(("set", 1, 0)), ("bump", 0)], []), *ORDINARY)
@example(([("add_raw", 2, 0), after(("drop", 1), ("add", 1, 1)), ("book_last",)], []), *ORDINARY)
@example(([("add_several", "OR IGNORE", 1), AWAY], []), *ORDINARY)
def test_replayed_blocks_equal_a_serial_run(plan, mode, warned):
    for alias in ("default", "plain"):
        reset_data(alias)
    others = Others(mode, warned)
    others.run(plan)
    event(f"{others.committed} committed, {others.lost} lost")
    for steps, told, failure in others.done:
        run = Run("plain", told)
        with pytest.raises(IntegrityError, match=failure) if failure else nullcontext():
            with transaction.atomic(using="plain"):
                run.execute(steps)
                run.ask_later()
        assert run.told == told
    assert contents("default") == contents("plain")
