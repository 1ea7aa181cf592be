"""The tests of a sharded project. `test_project.py` runs them with `manage.py test`."""

from __future__ import annotations

import asyncio
import enum
import os
import pickle
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import product
from unittest import mock

from asgiref.sync import async_to_sync
from celery import Celery, chain
from celery.contrib.django.task import DjangoTask
from celery.contrib.testing.worker import start_worker
from django.contrib.auth.models import User
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, models, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.http import HttpResponse
from django.test import RequestFactory, TestCase, TransactionTestCase, override_settings

from raftdjango.celery import on_change, send
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import deliver
from raftdjango.channels import ChannelLayer
from raftdjango.middleware import ReadYourWritesMiddleware, read_your_writes
from raftdjango.shards import NoShardChosen, UnknownShardKey, all_shards, current_shard, shard
from raftdjango.shards.current import current_shard_or_none
from raftdjango.shards.models import ShardKey
from tests.raftdjango.channels.support import drain, numbered
from tests.raftdjango.shards.site.shop.models import Currency, Line, Order
from tests.support.waiting import wait_until

app = Celery(broker="memory://", backend="cache+memory://", fixups=[])
app.conf.broker_transport_options = {"polling_interval": 0.01}
ran: list[tuple[str, str | None]] = []


@app.task
def note(name: str) -> None:
    ran.append((name, current_shard_or_none()))


@on_change(Line)
@app.task
def changed(**change: object) -> None:
    ran.append(("changed", current_shard_or_none()))


def counts() -> list[int]:
    return [Order.objects.using(alias).count() for alias in all_shards()]


class Routing(TestCase):
    databases = "__all__"

    def test_new_keys_go_to_the_emptiest_shard_and_stay(self) -> None:
        for key in "abcab":
            with shard(key):
                Order.objects.create(tenant=key)
        assert list(ShardKey.objects.order_by("key").values_list("database", flat=True)) == [
            *("shard_0", "shard_1", "shard_0")
        ]
        assert counts() == [3, 2]

    def test_shard_keys_are_validated_and_compared_as_text(self) -> None:
        one = uuid.uuid4()
        for key in (1, "1", enum.Enum("E", {"ONE": "1"}, type=str).ONE, one, str(one)):
            with shard(key):
                pass
        assert {shard_key.key for shard_key in ShardKey.objects.all()} == {"1", str(one)}
        for wrong in (None, True, 1.0, b"1", User(pk=1)):
            self.assertRaisesMessage(TypeError, "a str, int or UUID", shard, wrong)
        for wrong in ("", "x" * 256):
            self.assertRaisesMessage(ValueError, "1 to 255 characters", shard, wrong)

    def test_query_without_a_shard_is_rejected(self) -> None:
        with shard("a"):
            pass
        for query in (Order.objects.count, Order.objects.create, Order().save):
            self.assertRaisesMessage(NoShardChosen, "shop.Order requires a shard", query)
        self.assertRaises(NoShardChosen, self.client.post, "/order")
        with shard("a"):  # Simulate a generator that an earlier request left unfinished.
            self.assertRaises(NoShardChosen, self.client.post, "/order")
        assert counts() == [0, 0]

    def test_the_innermost_open_block_chooses(self) -> None:
        @contextmanager
        def manager(key: str) -> Iterator[None]:
            with shard(key):
                yield

        def fixture(key: str) -> Iterator[str]:
            with manager(key):
                yield current_shard()

        def as_the_manual_says(key: str) -> Iterator[Currency]:
            with shard(key) as database:
                pass
            yield from Currency.objects.using(database)

        with shard("a") as outer:
            with manager("b"):
                assert current_shard() == "shard_1"
            for currency in as_the_manual_says("b"):
                assert (currency._state.db, current_shard()) == ("shard_1", outer)
        with closing(fixture("a")) as first, closing(fixture("b")) as second:
            assert (next(first), next(second)) == ("shard_0", "shard_1")
            first.close()
            assert current_shard() == "shard_1"
        self.assertRaises(NoShardChosen, current_shard)

    def test_unknown_key_gets_no_shard_with_create_false(self) -> None:
        self.assertRaises(UnknownShardKey, shard("a", create=False).__enter__)
        assert not ShardKey.objects.exists()

    def test_shard_assignment_survives_a_rollback_of_default(self) -> None:
        with transaction.atomic(), shard("a"):
            transaction.set_rollback(True)
        assert ShardKey.objects.get().key == "a"
        with transaction.atomic(using="shard_keys"):
            self.assertRaises(transaction.TransactionManagementError, shard("b").__enter__)

    def test_objects_stay_with_their_shard(self) -> None:
        user = User.objects.create(username="u")
        with shard("a"):
            order = Order.objects.create(tenant="a", user=user)
        order.line_set.create()
        order.refresh_from_db()
        assert (order.user, order.line_set.count()) == (user, 1)
        with shard("b"):
            other = Order.objects.create(tenant="b")
            assert (order.line_set.count(), user.order_set.count()) == (1, 0)
            with self.assertRaisesMessage(ValueError, "belongs to 'shard_0'"):
                Line.objects.create(order=order)
            assert not Line.objects.exists()
        self.assertRaises(ValueError, setattr, order.line_set.get(), "order", other)
        user.delete()

    def test_object_of_another_shard_is_rejected(self) -> None:
        """All primary keys are 1 here, which can happen if they are not auto-increment keys."""
        for key in "ab":
            with shard(key):
                order = Order.objects.create(pk=1, tenant=key)
                line = order.line_set.create(pk=1)
                currency = Currency.objects.create(pk=1)
                order.currencies.add(currency)
        mine = Order.objects.using("shard_0").get()
        lines = Line.objects.using("shard_0")
        stored = pickle.dumps(Line.objects.filter(order=order).query)
        mistakes = [
            lambda: Line.objects.filter(order=order).delete(),
            lambda: Line.objects.exclude(order__in=iter([mine, order])).count(),
            lambda: Order.objects.get(line=line),
            lambda: Order.objects.exclude(line=line).get(),
            lambda: Order.objects.get(currencies=currency),
            lambda: Currency.objects.get(order__in={order}),
            lambda: models.QuerySet(Line, pickle.loads(stored), using="shard_0").get(),
            lambda: Line.objects.update(order=order),
            lambda: Order.objects.bulk_update([mine, order], ["tenant"]),
            lambda: Order.objects.bulk_create([order], ignore_conflicts=True),
            lambda: Line.objects.get_or_create(order=order),
            lambda: Line.objects.get_or_create(pk=2, defaults={"order": order}),
            lambda: Line.objects.update_or_create(pk=1, defaults={"order": order}),
            lambda: mine.currencies.add(currency),
            lambda: mine.line_set.add(line),
            order.save,
            order.delete,
        ]
        for number, mistake in enumerate(mistakes):
            with (
                self.subTest(number),
                self.assertRaisesRegex(ValueError, "shard_1|router prevents this relation"),
                shard("a") as alias,
                transaction.atomic(using=alias),
            ):
                mistake()
        for mistake in (
            lambda: lines.create(order=order),
            lambda: lines.bulk_create([Line(order=order)]),
        ):
            with (
                self.assertRaisesMessage(ValueError, "shop.Order instance belongs to 'shard_1'"),
                transaction.atomic(using="shard_0"),
            ):
                mistake()
        assert lines.get(order=mine, order__in=[mine, 2], order__tenant="a").pk == 1

    def test_a_key_of_another_shard_matches_nothing(self) -> None:
        orders = []
        for key in "ab":
            with shard(key):
                orders.append(order := Order.objects.create(tenant=key))
                order.currencies.add(Currency.objects.get())
        mine, other = orders
        assert (mine.pk, other.pk) == (10**12 + 1, 2 * 10**12 + 1)
        mine.currencies.remove(other.currencies.get())
        assert mine.currencies.exists()
        with shard("a"):
            assert not Order.objects.filter(pk__in=[other.pk]).exists()
            for write, key in product(
                (Order.objects.create, Order.objects.update), (other.pk, 2e12)
            ):
                with (
                    self.assertRaisesMessage(ValueError, "in the key range of another shard"),
                    transaction.atomic(using="shard_0"),
                ):
                    write(id=key)
        with shard("b"), self.assertRaisesMessage(ValueError, "in the key range of another shard"):
            Order.objects.update_or_create(pk=mine.pk)

    def test_a_data_migration_has_run_in_each_shard(self) -> None:
        keys = [Currency.objects.using(alias).get().pk for alias in all_shards()]
        assert keys == [10**12 + 1, 2 * 10**12 + 1]

    def test_a_half_migrated_shard_gets_no_keys(self) -> None:
        MigrationRecorder(connections["shard_0"]).record_unapplied("shop", "0001_initial")
        with shard("a") as first, shard("b") as second:
            assert first == second == "shard_1"

    async def test_tasks_of_asyncio_keep_their_shards_apart(self) -> None:
        both = asyncio.Barrier(2)

        async def write(key: str) -> str:
            async with shard(key):
                await both.wait()
                return (await Order.objects.acreate(tenant=key))._state.db

        assert sorted(await asyncio.gather(write("a"), write("b"))) == all_shards()
        response = await self.async_client.post("/order", headers={"Tenant": "a"})
        assert await Order.objects.using(response.content.decode()).filter(tenant="a").acount() == 2
        self.assertRaises(NoShardChosen, current_shard)

    def test_admin_uses_the_shard_of_the_request(self) -> None:
        self.client.force_login(user := User.objects.create_superuser("admin"))
        form = {"user": user.pk, "line_set-TOTAL_FORMS": 0, "line_set-INITIAL_FORMS": 0}
        for key in "ab":
            self.client.post("/admin/shop/order/add/", {"tenant": key, **form}, HTTP_TENANT=key)
        page = self.client.get("/admin/shop/order/", HTTP_TENANT="b").context["cl"]
        assert [order.tenant for order in page.result_list] == ["b"]
        url = f"/admin/shop/order/{page.result_list[0].pk}"
        # The admin's log is in `default`, and identifies an object only by its primary key.
        assert len(self.client.get(f"{url}/history/", HTTP_TENANT="b").context["action_list"]) == 1
        assert self.client.get(f"{url}/change/", HTTP_TENANT="b").status_code == 200
        for key in "ab":
            self.client.post(f"{url}/delete/", {"post": "yes"}, HTTP_TENANT=key)
        assert counts() == [1, 0]
        assert self.client.get("/admin/").status_code == 200

    def test_checks_report_invalid_settings_and_models(self) -> None:
        def found() -> list[str]:
            messages = checks.run_checks(tags=["models"], include_deployment_checks=True)
            return [message.id for message in messages]

        assert found() == []
        with override_settings(DATABASE_ROUTERS=[]):
            assert found() == ["raftdjango.E026"]
            self.assertRaises(ImproperlyConfigured, shard("a").__enter__)
        first = transaction.get_connection("shard_0").settings_dict
        with mock.patch.dict(first, SHARDED_APPS=["shop", "shoop"], ATOMIC_REQUESTS=True):
            assert found() == ["raftdjango.E027", "raftdjango.E028"]
        with mock.patch.object(Order.user.field.remote_field, "on_delete", models.CASCADE):
            assert found() == ["raftdjango.E029"]
        with mock.patch.dict(vars(Line.order.field), foreign_related_fields=[Order.tenant.field]):
            # Django reports E311 because the referenced field is not unique.
            assert sorted(found()) == ["fields.E311", "raftdjango.W024"]

    def test_atomic_requests_warning_is_true_and_its_advice_works(self) -> None:
        with mock.patch.dict(connections["default"].settings_dict, ATOMIC_REQUESTS=True):
            (message,) = checks.run_checks(tags=["models"], include_deployment_checks=True)
            assert (message.id, message.level) == ("raftdjango.W029", checks.WARNING)
            self.assertRaises(RuntimeError, self.client.post, "/failing", HTTP_TENANT="a")
            assert counts() == [1, 0]

            assert "with transaction.atomic(using=current_shard()):" in message.hint
            self.assertRaises(
                RuntimeError, self.client.post, "/failing-atomically", HTTP_TENANT="a"
            )
            assert counts() == [1, 0]
            with override_settings(SILENCED_SYSTEM_CHECKS=["raftdjango.W029"]):
                call_command("check", tags=["models"], deploy=True, fail_level="WARNING")

    def test_the_token_of_32_shards_is_small(self) -> None:
        """The token is in both a header and a cookie, and nginx allows 4 KiB for all headers."""
        (cluster, _), _ = read_your_writes._local_position("shard_0")
        seen = {(os.urandom(16).hex()[: len(cluster)], f"shard_{n}"): 7**9 * n for n in range(32)}
        response = HttpResponse()
        middleware = ReadYourWritesMiddleware(lambda request: response)
        middleware._add_token(RequestFactory().get("/"), response, seen, {})
        assert middleware._parse_token(response["Raft-Position"]) == seen
        assert len(response["Raft-Position"]) < 800


class Commands(TransactionTestCase):
    databases = "__all__"

    def test_flush_keeps_the_range_of_keys(self) -> None:
        orders = Order.objects.using("shard_1")
        orders.create()
        call_command("flush", database="shard_1", interactive=False)
        assert orders.create().pk == 2 * 10**12 + 1

    def test_an_app_that_is_sharded_later_gets_its_tables(self) -> None:
        with connections["shard_1"].schema_editor() as editor:
            for model in (Line, Order, Currency):
                editor.delete_model(model)
        for _ in range(2):
            call_command("migrate", database="shard_1", verbosity=0)
        assert Currency.objects.using("shard_1").get().code == "EUR"
        assert not Line.objects.using("shard_1").exists()


class Channels(TransactionTestCase):
    databases = "__all__"

    def test_a_send_is_independent_of_the_shard_and_its_transaction(self) -> None:
        layer = ChannelLayer()
        self.addCleanup(async_to_sync(layer.close))
        with shard("a") as alias, transaction.atomic(using=alias):
            channel = async_to_sync(layer.new_channel)()
            async_to_sync(layer.group_add)("room", channel)
            Order.objects.create(tenant="a")
            async_to_sync(layer.group_send)("room", numbered(1))
            transaction.set_rollback(True, using=alias)
        assert async_to_sync(drain)(layer, channel) == [1]
        assert "raft_channel_message" not in connections[alias].introspection.table_names()


class Tasks(TransactionTestCase):
    databases = "__all__"

    def test_a_task_on_commit_waits_for_its_shard_and_for_default(self) -> None:
        sent: list[str | None] = []
        task = DjangoTask()
        task.apply_async = lambda *args, **options: sent.append(current_shard_or_none())
        for call, order, undone in product(
            (task.delay_on_commit, task.apply_async_on_commit),
            ([], ["shard_0"], ["default"], ["shard_0", "default"], ["default", "shard_0"]),
            (None, "shard_0", "default"),
        ):
            with self.subTest(order=order, undone=undone), ExitStack() as transactions:
                sent.clear()
                for alias in order:
                    transactions.enter_context(transaction.atomic(using=alias))
                with shard("a"):
                    call()
                assert bool(sent) == (not order)
                if undone in order:
                    transaction.set_rollback(True, using=undone)
                transactions.close()
                assert sent == ([] if undone in order else ["shard_0"])

    def test_a_task_runs_in_the_shard_of_its_sender(self) -> None:
        with shard("a"):
            note.delay("plain")
            send(note.s("outside of transactions"))
            note.apply(["eager"])
        note.delay("none")
        with shard("b") as alias:
            with transaction.atomic(using=alias):
                send(note.s("undone"))
                transaction.set_rollback(True, using=alias)
            with transaction.atomic(using=alias):
                Line.objects.create(order=Order.objects.create(tenant="b"))
                send(chain(note.si("first"), note.si("second")))
                send(note.s("too", "many"))
        assert deliver("default") == 3
        assert not Message.objects.using(alias).exists()
        assert "TypeError" in Message.objects.get().error
        with start_worker(app, perform_ping_check=False):
            wait_until(lambda: len(ran) == 7, "the tasks")
        assert dict(ran) == {
            **dict.fromkeys(["plain", "outside of transactions", "eager"], "shard_0"),
            **dict.fromkeys(["first", "second", "changed"], "shard_1"),
            "none": None,
        }
