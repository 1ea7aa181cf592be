"""`watch()` yields every committed change to a model's rows, including in a project's tests."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable
from datetime import date
from typing import Any
from unittest.mock import patch

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, connections, models, transaction
from django.db.models import F
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase

from raftdjango.consistency import last_write
from raftdjango.events import Change, awatch, wakeups, watch
from raftdjango.events.sources import RENEWAL_INTERVAL_MS, ChangeSource
from raftdjango.exceptions import ChangesLost, ClusterUnavailable
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import transaction_mode
from tests.support.backend import watched
from tests.support.backend.models import Account, Booking, Tag
from tests.support.node.wakeups import own_dispatcher
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.extended


def summarize(changes: Iterable[Change]) -> list[tuple[str, Any]]:
    return [(change.action, change.pk) for change in changes]


def execute(*statements: str) -> None:
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


class InEveryMode:
    """Tests that run both in a `TestCase` and with real commits."""

    def test_every_kind_of_write_is_reported(self) -> None:
        accounts = watch(Account, timeout=0)
        bookings = watch(Booking, timeout=0)
        ada = Account.objects.create(name="ada").pk
        assert list(accounts) == [Change("insert", ada, last_write("default"))]
        bob, cy = (a.pk for a in Account.objects.bulk_create(Account(name=n) for n in ("b", "c")))
        Account.objects.exclude(name="b").update(balance=F("balance") + 1)
        execute("UPDATE backend_account SET balance = 7 WHERE name = 'b'")
        booking = Booking.objects.create(account_id=cy).pk
        Account.objects.filter(pk=cy).delete()
        assert summarize(accounts) == [
            *(("insert", bob), ("insert", cy)),
            *(("update", ada), ("update", cy), ("update", bob), ("delete", cy)),
        ]
        assert summarize(bookings) == [("insert", booking), ("delete", booking)]

    def test_rolled_back_and_no_op_writes_are_not_reported(self) -> None:
        tags = watch(Tag, timeout=0)
        account = Account.objects.create(name="ada")
        accounts = watch(Account, timeout=0)
        with transaction.atomic():
            Tag.objects.create(slug="kept")
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                Tag.objects.create(slug="undone")
                raise ZeroDivisionError
            account.save()
        account.save()
        assert (summarize(tags), summarize(accounts)) == ([("insert", "kept")], [])

    def test_key_change_and_replace_are_reported_as_delete_and_insert(self) -> None:
        Account.objects.create(pk=1, name="ada")
        accounts = watch(Account, timeout=0)
        Account.objects.filter(pk=1).update(id=2)
        execute("REPLACE INTO backend_account VALUES (3, 'ada', 0)")
        assert summarize(accounts) == [("delete", 1), ("insert", 2), ("delete", 2), ("insert", 3)]

    def test_writes_of_triggers_are_reported_including_on_replace(self) -> None:
        execute(
            "CREATE TRIGGER tagging AFTER INSERT ON backend_account"
            " BEGIN INSERT INTO backend_tag VALUES ('t' || NEW.id); END"
        )
        try:
            accounts = watch(Account, timeout=0)
            tags = watch(Tag, timeout=0)
            Account.objects.create(pk=1, name="ada")
            execute("REPLACE INTO backend_account VALUES (2, 'ada', 0)")
            assert summarize(accounts) == [("insert", 1), ("delete", 1), ("insert", 2)]
            assert summarize(tags) == [("insert", "t1"), ("insert", "t2")]
        finally:
            execute("DROP TRIGGER tagging")

    def test_watch_resumes_after_an_index(self) -> None:
        tags = watch(Tag, timeout=0)
        Tag.objects.create(slug="a")
        Tag.objects.bulk_create([Tag("b"), Tag("c")])
        assert [next(tags).pk, next(tags).pk] == ["a", "b"]
        # Half of a transaction was yielded, so the whole transaction is repeated.
        assert [change.pk for change in watch(Tag, after=tags.index, timeout=0)] == ["b", "c"]
        assert (next(tags).pk, tags.index) == ("c", last_write("default"))

    def test_watch_can_be_created_but_not_iterated_in_a_transaction(self) -> None:
        with transaction.atomic():
            tags = watch(Tag, timeout=0)
            with pytest.raises(TransactionManagementError, match="outside of atomic"):
                next(tags)
        Tag.objects.create(slug="a")
        assert summarize(tags) == [("insert", "a")]

    async def test_awatch_yields_changes_and_survives_cancellation(self) -> None:
        tags = await awatch(Tag, timeout=TIMEOUT_S)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(tags), 0.05)
        first, _ = await asyncio.gather(anext(tags), Tag.objects.acreate(slug="a"))
        await Tag.objects.acreate(slug="b")
        rest = [change async for change in await awatch(Tag, after=tags.index, timeout=0)]
        assert summarize([first, *rest]) == [("insert", "a"), ("insert", "b")]


class TestInTestCase(InEveryMode, TestCase):
    def setUp(self) -> None:
        # Projects test without VERIFY, so rows bypass the applier until a model is watched.
        self.enterContext(patch.dict(connection.settings_dict["TEST"], VERIFY=False))

    def test_watching_makes_no_query(self) -> None:
        with self.assertNumQueries(0):
            assert summarize(watch(Tag, timeout=0)) == []


class TestAsInProduction(InEveryMode, TransactionTestCase):
    databases = frozenset({"default", "other", "plain"})  # type: ignore[assignment]

    @classmethod
    def tearDownClass(cls) -> None:
        watched.end_subscriptions()
        watched.end_subscriptions("other")
        super().tearDownClass()

    def test_changes_before_the_first_watch_are_unavailable(self) -> None:
        Tag.objects.create(slug="a")
        index = last_write("default")
        Account.objects.create(name="of another table")
        with pytest.raises(ChangesLost, match="from the first watch"):
            next(watch(Tag, after=index - 1, timeout=0))
        assert summarize(watch(Tag, after=index, timeout=0)) == []

    def test_keys_are_converted_to_the_models_python_types(self) -> None:
        with watched.tables():
            tickets = watch(watched.Ticket, timeout=0)
            seats = watch(watched.Seat, timeout=0)
            seat = watched.Seat.objects.create(
                ticket=watched.Ticket.objects.create(), day=date(2026, 1, 2)
            )
            execute("INSERT INTO backend_ticket VALUES ('no uuid')")
            assert summarize(tickets) == [("insert", seat.ticket_id), ("insert", "no uuid")]
            assert summarize(seats) == [("insert", (seat.ticket_id, date(2026, 1, 2)))]

    def test_changes_of_inherited_fields_are_reported_through_a_proxy(self) -> None:
        with watched.tables():
            watched.Venue.objects.create(name="no bakery")
            bakeries = watch(watched.OldBakery, timeout=0)
            key = watched.Bakery.objects.create(name="a", label="b").pk
            watched.Venue.objects.update(name="c")
            watched.Brand.objects.update(label="d")
            with transaction.atomic():
                watched.Bakery.objects.update(name="e", ovens=2)
            watched.Venue.objects.all().delete()
            actions = ["insert", "update", "update", "update", "delete"]
            assert summarize(bakeries) == [(action, key) for action in actions]

    def test_a_migration_gives_a_reset(self) -> None:
        with watched.tables():
            venues = watch(watched.Venue, timeout=0)
            old = watched.Venue._meta.get_field("name")
            watched.Venue.objects.create(pk=1)
            new: Any = models.CharField(max_length=9, null=True)
            new.set_attributes_from_name("name")
            with connection.schema_editor() as editor:
                editor.alter_field(watched.Venue, old, new)
            watched.Venue.objects.create(pk=2)
            assert summarize(venues) == [("insert", 1), ("reset", None), ("insert", 2)]

    def test_flush_is_reported_as_deletes(self) -> None:
        Tag.objects.create(slug="a")
        tags = watch(Tag, timeout=0)
        call_command("flush", interactive=False)
        assert summarize(tags) == [("delete", "a")]

    def test_each_database_has_its_changes(self) -> None:
        here, there = watch(Tag, timeout=0), watch(Tag, timeout=0, using="other")
        Tag.objects.using("other").create(slug="a")
        assert (summarize(here), summarize(there)) == ([], [("insert", "a")])

    def test_change_wakes_all_watchers(self) -> None:
        self.enterContext(patch("raftdjango.events.watching.CHECK_INTERVAL_S", 10 * TIMEOUT_S))
        self.enterContext(own_dispatcher())
        index = watch(Tag).index
        got = []

        def wait() -> None:
            got.append(next(watch(Tag, after=index)).pk)
            connections.close_all()

        for _ in range(3):
            threading.Thread(target=wait, daemon=True).start()
        tables = wakeups._registry._tables
        table = wait_until(lambda: tables.get(("default", Tag._meta.db_table)), "a watcher")
        wait_until(lambda: len(table.listeners) == 3, "three watchers")
        Tag.objects.create(slug="a")
        wait_until(lambda: got == ["a"] * 3, "the change")

    def test_change_just_after_a_read_wakes_the_watcher(self) -> None:
        self.enterContext(patch("raftdjango.events.watching.CHECK_INTERVAL_S", 10 * TIMEOUT_S))
        self.enterContext(own_dispatcher())
        tags = watch(Tag)
        read = ChangeSource.read
        was_reported = threading.Event()

        def read_then_write(*arguments: Any) -> Any:
            changes = read(*arguments)
            if not changes and not Tag.objects.exists():
                was_reported.clear()
                Tag.objects.create(slug="a")
                assert was_reported.wait(TIMEOUT_S)
            return changes

        with wakeups.on_table_change("default", [Tag._meta.db_table], was_reported.set):
            assert was_reported.wait(TIMEOUT_S)
            with patch.object(ChangeSource, "read", read_then_write):
                assert next(tags).pk == "a"

    def test_watcher_behind_the_retention_period_gets_changes_lost(self) -> None:
        self.enterContext(patch("raftdjango.node.applier.state_machine.PRUNE_INTERVAL_ENTRIES", 1))
        slow, quick = watch(Tag, timeout=0), watch(Tag, timeout=0)
        Tag.objects.create(slug="a")
        assert summarize(quick) == [("insert", "a")]
        with patch("raftdjango.node.applier.subscriptions.RETENTION_MS", 0):
            Account.objects.create(name="ten minutes later")
        Tag.objects.create(slug="b")
        assert summarize(quick) == [("insert", "b")]
        with pytest.raises(ChangesLost, match="kept for 10 minutes"):
            next(slow)

    def test_a_subscription_is_renewed_and_needs_no_majority_for_reading(self) -> None:
        tags = watch(Tag, timeout=0)
        Tag.objects.create(slug="a")
        self.enterContext(patch("raftdjango.events.sources.RENEWAL_INTERVAL_MS", -1))
        self.enterContext(patch("raftdjango.events.watching.RENEWAL_RETRY_DELAY_S", 0))
        with (
            patch.object(InProcessClient, "propose", side_effect=ClusterUnavailable),
            patch.object(InProcessClient, "refresh", side_effect=AssertionError),
        ):
            assert summarize(tags) == [("insert", "a")]
            assert summarize(watch(Tag, timeout=0)) == []
        assert watch(Tag).index == last_write("default") + 1

    def test_a_subscription_is_renewed_in_a_database_without_writes(self) -> None:
        """Otherwise, the first write after a quiet week would end the subscription."""
        tags = watch(Tag, timeout=0)
        assert summarize(tags) == []
        before = tags.index
        later = time.monotonic() + 2 * RENEWAL_INTERVAL_MS / 1000
        self.enterContext(patch.dict("raftdjango.events.watching._next_renewal_at"))
        with patch("raftdjango.events.watching.time", monotonic=lambda: later):
            assert summarize(tags) == []
        assert tags.index == before + 1

    def test_first_watch_in_a_transaction_reports_its_earlier_writes(self) -> None:
        with transaction_mode("IMMEDIATE"), transaction.atomic():
            Tag.objects.create(slug="a")
            tags = watch(Tag, timeout=0)
            Tag.objects.create(slug="b")
        assert summarize(tags) == [("insert", "a"), ("insert", "b")]

    def test_watch_rejects_invalid_arguments(self) -> None:
        for model in (Tag(), "backend.Tag", watched.Base, models.Model):
            with pytest.raises(TypeError, match="has no table"):
                watch(model)  # type: ignore[arg-type]
        for options in ({"after": "7"}, {"after": -1}, {"after": 2**64}, {"timeout": -1}):
            with pytest.raises(ValueError, match="must be a"):
                watch(Tag, **options)  # type: ignore[arg-type]
        with pytest.raises(ImproperlyConfigured, match="not replicated"):
            watch(Tag, using="plain")
        with pytest.raises(ChangesLost, match="belong to a different log"):
            watch(Tag, after=10**9)
        execute("CREATE VIEW backend_venue AS SELECT 1 AS id")
        self.addCleanup(execute, "DROP VIEW backend_venue")
        with pytest.raises(ImproperlyConfigured, match="not an ordinary table"):
            watch(watched.Venue)

    def test_nodes_of_an_earlier_release_get_no_subscription(self) -> None:
        self.enterContext(patch("raftdjango.backends.sqlite3.proposer.FORMAT_VERSION_TIMEOUT_S", 0))
        self.enterContext(patch.object(InProcessClient, "format_version", return_value=8))
        with pytest.raises(ClusterUnavailable, match="earlier release"):
            watch(Tag)
