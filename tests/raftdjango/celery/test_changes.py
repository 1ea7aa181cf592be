"""Single-process tests of when `on_change` tasks are subscribed and sent."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from amqp.exceptions import MessageNacked
from celery import current_app, shared_task
from celery.signals import task_unknown
from django.core.management.sql import emit_post_migrate_signal
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from kombu.exceptions import OperationalError

from raftdjango.celery import changes, on_change
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import Delivery, deliver
from raftdjango.celery.subscribing import SubscriptionMaintainer, subscribe_after_migrate
from raftdjango.consistency import last_write
from raftdjango.events.sources import RENEWAL_INTERVAL_MS, ChangeSource
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.testing.cluster import InProcessClient
from tests.raftdjango.celery.fake_broker import Sent
from tests.support.backend import watched
from tests.support.backend.models import Account, Tag

pytestmark = pytest.mark.extended

LOGGER = "raftdjango.celery"


@shared_task
def changed(action: str, pk: Any, index: int, model: str) -> None:
    pass


@shared_task
def takes_nothing() -> None:
    pass


class Listening:
    def listen(self: Any, *models: Any, **options: Any) -> None:
        """Declare the task `changed` for this test, and collect its arguments in `got`."""
        self.addCleanup(changes.declared_listeners.clear)
        self.sent = Sent(self)
        self.got = []
        self.sent.before = lambda message: self.got.append(message.body[1])
        on_change(*models, **options)(changed)
        subscribe_after_migrate(options.get("using", "default"))

    @property
    def keys(self: Any) -> list[Any]:
        return [change["pk"] for change in self.got]


class TestInTestCase(Listening, TestCase):
    def test_large_statements_send_a_change_for_each_row(self) -> None:
        keys = [row.pk for row in Account.objects.bulk_create(Account(name=n) for n in range(1200))]
        self.listen(Account)
        with transaction.atomic():
            Account.objects.filter(name__regex="").update(balance=1)
        while deliver("default"):
            pass
        assert self.keys == keys
        assert {change["action"] for change in self.got} == {"update"}

    def test_deliver_sends_the_changes(self) -> None:
        self.enterContext(patch.dict(connection.settings_dict["TEST"], VERIFY=False))
        self.listen(Tag)
        Tag.objects.create(slug="a")
        expected = {
            "action": "insert",
            "pk": "a",
            "index": last_write("default"),
            "model": "backend.Tag",
        }
        assert (deliver("default"), deliver("default")) == (1, 0)
        assert self.got == [expected]


class TestOnChange(Listening, TransactionTestCase):
    databases = frozenset({"default", "other", "plain"})  # type: ignore[assignment]

    def tearDown(self) -> None:
        watched.end_subscriptions()
        watched.end_subscriptions("other")

    def test_migrate_begins_the_subscription(self) -> None:
        self.listen(Account)
        on_change(Tag)(changed)
        Tag.objects.create(slug="before")
        emit_post_migrate_signal(0, False, "default")
        Tag.objects.create(slug="after")
        deliver("default")
        assert self.keys == ["after"]

    def test_the_models_of_a_task_come_in_log_order_and_in_batches(self) -> None:
        self.enterContext(patch("raftdjango.celery.outbox.BATCH_SIZE", 2))
        self.listen(Account, Tag, Tag)
        Tag.objects.bulk_create(map(Tag, "abc"))
        Account.objects.create(pk=1)
        Tag.objects.create(slug="d")
        assert [deliver("default") for _ in range(4)] == [2, 2, 1, 0]
        assert self.keys == ["a", "b", "c", 1, "d"]

    def test_change_that_arrives_while_a_batch_is_read_waits_for_the_next_batch(self) -> None:
        self.listen(Tag)
        Tag.objects.create(slug="a")
        (listener,) = changes.listeners(["default"])
        state = listener.source.state()
        Tag.objects.create(slug="b")
        with patch.object(ChangeSource, "state", return_value=state):
            assert deliver("default") == 1
        assert deliver("default") == 1
        assert self.keys == ["a", "b"]

    def test_listener_gets_only_the_changes_of_its_database(self) -> None:
        self.listen(Tag, using="other")
        Tag.objects.create(slug="here")
        Tag.objects.using("other").create(slug="there")
        assert (deliver("default"), deliver("other"), self.keys) == (0, 1, ["there"])

    def test_no_change_is_lost_while_the_broker_is_down(self) -> None:
        self.listen(Tag)
        Tag.objects.create(slug="a")
        self.sent.away = True
        with pytest.raises(OperationalError):
            deliver("default")
        self.sent.away = False
        assert (deliver("default"), self.keys) == (1, ["a"])

    def test_a_task_that_is_sent_again_has_the_same_id(self) -> None:
        self.listen(Tag)
        Tag.objects.bulk_create(map(Tag, "ab"))
        with (
            patch.object(InProcessClient, "propose", side_effect=ClusterUnavailable),
            pytest.raises(ClusterUnavailable),
        ):
            deliver("default")
        deliver("default")
        first, second, *again = self.sent.ids
        assert again == [first, second]
        assert first != second

    def test_later_changes_wait_for_a_change_that_the_broker_rejected(self) -> None:
        self.listen(Tag)
        Tag.objects.bulk_create(map(Tag, "abc"))
        delivery = Delivery("default", current_app, change_aliases=["default"])
        take = self.sent.before

        def reject_b(message: Any) -> None:
            if message.body[1]["pk"] == "b":
                raise MessageNacked
            take(message)

        self.sent.before = reject_b
        with self.assertLogs(LOGGER) as logs:
            delivery.publish(delivery.next_batch())
        assert "backend.Tag 'b' could not be sent" in logs.output[0]
        assert (delivery.record(), self.keys, delivery.next_batch()) == (1, ["a"], [])
        with patch("raftdjango.celery.outbox.RETRY_DELAY_S", 0), self.assertLogs(LOGGER):
            assert deliver("default") == 0  # The pause ends in the middle of the batch.
        self.sent.before = take
        deliver("default")
        assert self.keys == ["a", "b", "c"]

    def test_a_task_with_wrong_arguments_holds_up_no_other(self) -> None:
        on_change(Tag)(takes_nothing)
        self.listen(Tag)
        Tag.objects.create(slug="a")
        with self.assertLogs(LOGGER) as logs:
            assert deliver("default") == 1
        assert "unexpected keyword argument" in logs.output[0]

    def test_changes_wait_for_a_scheduler_that_knows_their_task(self) -> None:
        self.listen(Tag)
        Tag.objects.create(slug="a")
        changes.declared_listeners.clear()
        subscribe_after_migrate("default")
        with self.assertLogs(LOGGER) as logs:
            SubscriptionMaintainer("default").run()
        assert f"are waiting for the task {changed.name}" in logs.output[0]
        assert deliver("default") == 0
        on_change(Tag)(changed)
        assert deliver("default") == 1

    def test_task_unknown_to_a_worker_is_sent_again(self) -> None:
        self.listen(Tag)
        Tag.objects.create(slug="a")
        deliver("default")
        for headers in (self.sent.messages[0]["headers"], {"of": "another kind of task"}):
            message = SimpleNamespace(
                headers=headers,
                decode=lambda: ((), self.got[0], {}),
                delivery_info={"exchange": "", "routing_key": "celery"},
            )
            task_unknown.send(None, message=message, name=changed.name, id=self.sent.ids[0])
        assert (Message.objects.count(), deliver("default")) == (1, 0)
        SubscriptionMaintainer("default").run()
        assert deliver("default") == 1
        assert (self.got[1], self.sent.ids[1]) == (self.got[0], self.sent.ids[0])

    def test_unknown_task_returns_to_the_broker_if_the_outbox_is_unavailable(self) -> None:
        self.listen(Tag)
        Tag.objects.create(slug="a")
        deliver("default")
        message = SimpleNamespace(
            headers={changes.HEADER: True},
            decode=lambda: ((), self.got[0], {}),
            delivery_info={"exchange": "", "routing_key": "celery"},
        )
        with (
            patch.object(Message, "save", side_effect=ClusterUnavailable("No majority.")),
            patch("raftdjango.celery.subscribing.REQUEUE_DELAY_S", 0),
            self.assertLogs(LOGGER),
        ):
            task_unknown.send(None, message=message, name=changed.name, id=self.sent.ids[0])
        assert (self.got[1], self.sent.ids[1]) == (self.got[0], self.sent.ids[0])

    def test_task_gets_a_reset_after_its_subscription_expired(self) -> None:
        self.enterContext(patch("raftdjango.node.applier.state_machine.PRUNE_INTERVAL_ENTRIES", 1))
        with patch("raftdjango.node.applier.subscriptions.LEASE_MS", -1):
            self.listen(Tag)
        Tag.objects.create(slug="missed")
        with self.assertLogs(LOGGER) as logs:
            SubscriptionMaintainer("default").run()
        assert "has missed the changes to backend.Tag" in logs.output[0]
        deliver("default")
        assert [(change["action"], change["pk"]) for change in self.got] == [("reset", None)]

    def test_schedulers_renew_old_subscriptions_only(self) -> None:
        with patch("raftdjango.node.applier.subscriptions.LEASE_MS", 60_000):
            self.listen(Tag)
        indexes = [ChangeSource(Tag).state().applied_index]
        for _ in range(2):
            assert SubscriptionMaintainer("default").run()
            indexes.append(ChangeSource(Tag).state().applied_index)
        assert indexes[0] < indexes[1] == indexes[2]

    def test_subscription_is_renewed_in_a_database_without_writes(self) -> None:
        """Otherwise, the first write after a quiet week would end the subscription."""
        self.listen(Tag)
        source = ChangeSource(Tag)
        before = source.state()
        later_ms = before.time_ms + 2 * RENEWAL_INTERVAL_MS
        with patch.object(InProcessClient, "cluster_time_ms", return_value=later_ms):
            assert SubscriptionMaintainer("default").run()
        assert source.state().applied_index > before.applied_index

    def test_failed_subscription_is_logged_once(self) -> None:
        self.addCleanup(changes.declared_listeners.clear)
        on_change(Tag, using="plain")(changed)
        on_change(Tag)(changed)
        maintainer = SubscriptionMaintainer("default")
        with (
            patch.object(ChangeSource, "state", return_value=AppliedState(format_version=8)),
            self.assertLogs(LOGGER) as logs,
        ):
            assert not maintainer.run()
            assert not maintainer.run()
        plain, early = logs.output
        assert "'plain' is not replicated" in plain
        assert "until all nodes run this release" in early
        assert ChangeSource(Tag).subscription(changed.name) is None


def test_on_change_rejects_invalid_arguments() -> None:
    with pytest.raises(TypeError, match="requires at least one model"):
        on_change()
    with pytest.raises(TypeError, match="has no table"):
        on_change(changed)
    with pytest.raises(TypeError, match="above @shared_task"):
        on_change(Tag)(print)
