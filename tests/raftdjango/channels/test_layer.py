"""The channel layer with transactions, failures, expiry, many listeners, threads and forks."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from channels.exceptions import MessageTooLarge
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connection, connections, transaction
from django.test import TestCase

from raftdjango.channels import ChannelLayer, endpoint, inboxes
from raftdjango.channels import layer as layer_module
from raftdjango.events import broadcasts
from raftdjango.events.broadcasts import Reader
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.models import ChannelMessage
from raftdjango.testing.cluster import InProcessClient, InProcessCluster
from raftdjango.testing.faults import inject, unavailable, uncertain
from tests import ROOT
from tests.raftdjango.channels.support import drain, in_event_loop, numbered
from tests.support.backend.models import Account
from tests.support.waiting import TIMEOUT_S, await_until, wait_until

pytestmark = pytest.mark.extended


def applied_index():
    return InProcessCluster.of(str(connection.settings_dict["NAME"])).applied_index()


async def join(layer, group="room"):
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


@pytest.fixture
def advance(monkeypatch):
    """Return a function that moves the cluster time and the layer's clock forward."""
    offset = SimpleNamespace(seconds=0)
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + offset.seconds)
    monkeypatch.setattr(inboxes, "time", clock)
    monkeypatch.setattr(endpoint, "time", clock)

    def move(seconds):
        offset.seconds += seconds
        InProcessCluster.of(str(connection.settings_dict["NAME"]))._started_at -= seconds

    return move


@in_event_loop
async def test_one_write_reaches_a_thousand_listeners(new_layer):
    here, there = new_layer(), new_layer()
    before = applied_index()
    channels = await asyncio.gather(*(join(here) for _ in range(1000)))
    receivers = asyncio.gather(*map(here.receive, channels))
    await there.group_send("room", numbered(1))
    messages = await receivers
    assert messages == [numbered(1)] * 1000
    assert messages[0] is not messages[1]
    assert applied_index() == before + 1


@in_event_loop
async def test_concurrent_sends_share_writes_and_keep_their_order(new_layer):
    layer = new_layer(capacity=1000)
    channel = await join(layer)
    before = applied_index()
    with layer._endpoint.writer._condition:  # The writer starts after all sends are queued.
        sends = asyncio.gather(*(layer.group_send("room", numbered(n)) for n in range(450)))
        await asyncio.sleep(0)
    await sends
    assert applied_index() == before + 3
    assert await drain(layer, channel) == list(range(450))


@in_event_loop
async def test_a_slow_listener_loses_only_its_own_messages(new_layer):
    layer = new_layer(capacity=3)
    slow, fast = await join(layer), await join(layer)
    for number in range(6):
        await layer.group_send("room", numbered(number))
        assert await layer.receive(fast) == numbered(number)
    assert await layer.receive(slow) == numbered(0)
    assert await drain(layer, slow) == [1, 2]


@pytest.mark.parametrize("is_normal", [False, True], ids=["specific", "normal"])
@in_event_loop
async def test_cancelling_receive_loses_no_message(new_layer, is_normal):
    layer = new_layer()
    channel = "normal" if is_normal else await layer.new_channel()
    receiver = asyncio.create_task(layer.receive(channel))
    await await_until(
        lambda: layer._endpoint.normal_channels or not is_normal, "the receiver to start"
    )
    await asyncio.sleep(0)
    # Block the loop until the message has arrived, so that the receiver cannot take it.
    with ThreadPoolExecutor(1) as executor:
        executor.submit(asyncio.run, layer.send(channel, numbered(1))).result()
    wait_until(lambda: layer._endpoint.inboxes.count(channel), "the message")
    receiver.cancel()
    with pytest.raises(asyncio.CancelledError):
        await receiver
    assert await drain(layer, channel) == [1]


@in_event_loop
async def test_messages_and_memberships_expire(new_layer, advance):
    layer = new_layer(expiry=1000, group_expiry=5000)
    channels = [await join(layer), "normal"]
    await layer.group_add("room", "normal")
    await layer.group_send("room", numbered(1))
    await layer.group_discard("other", channels[0])  # This waits for the delivery.
    advance(1001)
    await layer.group_send("room", numbered(2))
    assert [await drain(layer, channel) for channel in channels] == [[2], [2]]
    advance(4000)
    await layer.group_send("room", numbered(3))
    assert [await drain(layer, channel) for channel in channels] == [[], []]


@in_event_loop
async def test_abandoned_channels_and_old_rows_are_freed(new_layer, advance):
    layer = new_layer(expiry=1000, group_expiry=1000)
    await join(layer)
    await layer.group_send("room", numbered(1))
    await layer.group_discard("other", await layer.new_channel())
    state = layer._endpoint.inboxes
    assert (len(state._queues), len(state._groups)) == (1, 1)
    advance(2000)
    assert await drain(layer, await layer.new_channel()) == []
    assert (state._queues, state._groups, state._waiters) == ({}, {}, {})
    assert await asyncio.to_thread(count_rows) == 1


def count_rows():
    try:
        return ChannelMessage.objects.count()
    finally:
        connections.close_all()


@in_event_loop
async def test_layers_with_different_prefixes_are_separate(new_layer):
    first, second = new_layer(), new_layer(prefix="second")
    channel = await join(first)
    await first.send("normal", numbered(1))
    await second.group_send("room", numbered(2))
    await second.send("normal", numbered(3))
    await second.flush()
    await first.group_send("room", numbered(4))
    assert (await drain(first, channel), await drain(first, "normal")) == ([4], [1])


# -- Transactions -------------------------------------------------------------------------------


def test_a_send_inside_atomic_waits_for_the_commit(new_layer):
    layer = new_layer()
    channel = async_to_sync(join)(layer)
    group_send = async_to_sync(layer.group_send)
    with transaction.atomic():
        Account.objects.create(name="ada")
        group_send("room", numbered(1))
        with suppress(ZeroDivisionError), transaction.atomic():
            group_send("room", numbered(2))
            1 / 0
        group_send("room", numbered(3))
        assert not ChannelMessage.objects.exists()
    assert async_to_sync(drain)(layer, channel) == [1, 3]


@in_event_loop
async def test_a_view_under_asgi_sends_nothing_if_it_rolls_back(new_layer):
    def view():
        with transaction.atomic():
            Account.objects.create(name="ada")
            async_to_sync(layer.group_send)("room", numbered(1))
            transaction.set_rollback(True)
        async_to_sync(layer.group_send)("room", numbered(2))
        connections.close_all()

    layer = new_layer()
    channel = await join(layer)
    await sync_to_async(view)()
    assert await drain(layer, channel) == [2]


@in_event_loop
async def test_a_task_can_send_after_its_synchronous_caller_has_returned(new_layer):
    async def send_later():
        await has_returned.wait()
        await layer.group_send("room", numbered(1))

    async def start_task():
        return [asyncio.create_task(send_later())]

    layer = new_layer()
    has_returned = asyncio.Event()
    channel = await join(layer)
    (task,) = await sync_to_async(lambda: async_to_sync(start_task)())()
    has_returned.set()
    await task
    assert await drain(layer, channel) == [1]


@in_event_loop
async def test_a_send_to_a_normal_channel_does_not_wait_for_a_claim(new_layer):
    # A claim waits for the write lock, which the sender may be holding.
    layer = new_layer()
    has_sent = threading.Event()
    layer._endpoint.claimer.submit(has_sent.wait)
    try:
        await layer.send("jobs", numbered(1))
    finally:
        has_sent.set()
    assert await layer.receive("jobs") == numbered(1)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_separate_database_is_independent_of_the_transaction(new_layer):
    layer = new_layer(database="other")
    channel = async_to_sync(join)(layer)
    with transaction.atomic():
        Account.objects.create(name="ada")
        async_to_sync(layer.group_send)("room", numbered(1))
        assert async_to_sync(layer.receive)(channel) == numbered(1)
        transaction.set_rollback(True)
    assert not ChannelMessage.objects.exists()


class InsideTestCaseTests(TestCase):
    def setUp(self):
        self.layer = ChannelLayer()

    async def test_messages_are_delivered_without_a_commit(self):
        await Account.objects.acreate(name="ada")
        channel = await join(self.layer)
        receiver = asyncio.create_task(self.layer.receive("normal"))
        await self.layer.group_add("room", "normal")
        await self.layer.group_send("room", numbered(1))
        assert await drain(self.layer, channel) == [1]
        assert await receiver == numbered(1)

    def test_a_send_inside_atomic_is_an_on_commit_callback(self):
        channel = async_to_sync(join)(self.layer)
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            async_to_sync(self.layer.group_send)("room", numbered(1))
            assert not ChannelMessage.objects.exists()
        assert async_to_sync(drain)(self.layer, channel) == [1]


# -- Failures -----------------------------------------------------------------------------------


@pytest.mark.parametrize("applied", [False, True])
def test_an_uncertain_send_is_not_repeated(new_layer, applied):
    layer = new_layer()
    channel = asyncio.run(join(layer))
    with inject(uncertain, applied=applied), pytest.raises(CommitUncertain):
        asyncio.run(layer.group_send("room", numbered(1)))
    assert asyncio.run(drain(layer, channel)) == ([1] if applied else [])


@pytest.mark.parametrize("applied", [False, True])
def test_an_uncertain_claim_delivers_at_most_once(new_layer, applied):
    layer = new_layer()
    for number in (1, 2):
        asyncio.run(layer.send("jobs", numbered(number)))
    with inject(uncertain, applied=applied):
        assert asyncio.run(layer.receive("jobs")) == numbered(2 if applied else 1)


def test_a_recovery_that_loses_a_claim_does_not_repeat_the_message(new_layer):
    def set_cluster_id(cluster_id):
        cluster = InProcessCluster.of(str(connection.settings_dict["NAME"]))
        with cluster.connection_lock:
            cluster.connection.execute("UPDATE raftdjango_state SET cluster_id = ?", [cluster_id])

    layer = new_layer()
    asyncio.run(layer.send("jobs", numbered(1)))
    row = ChannelMessage.objects.get()
    assert asyncio.run(layer.receive("jobs")) == numbered(1)
    set_cluster_id(b"recovered")
    try:
        row.save()
        assert asyncio.run(drain(layer, "jobs")) == []
    finally:
        set_cluster_id(None)


def test_without_a_majority_sends_fail_but_clients_can_join(new_layer, caplog):
    layer = new_layer()
    no_refresh = mock.patch.object(InProcessClient, "refresh", side_effect=ClusterUnavailable)
    with inject(unavailable, times=2):
        with no_refresh:
            channel = asyncio.run(join(layer))
        with pytest.raises(ClusterUnavailable):
            asyncio.run(layer.group_send("room", numbered(1)))
        with transaction.atomic():
            async_to_sync(layer.group_send)("room", numbered(2))
    assert "send_to_channel_layer" in caplog.text
    asyncio.run(layer.group_send("room", numbered(3)))
    assert asyncio.run(drain(layer, channel)) == [3]


def test_a_receiver_keeps_waiting_until_it_can_claim(new_layer, monkeypatch):
    monkeypatch.setattr(endpoint, "RETRY_DELAY_S", 0)
    layer = new_layer()
    asyncio.run(layer.send("jobs", numbered(1)))
    with inject(unavailable, times=3):
        assert asyncio.run(layer.receive("jobs")) == numbered(1)


@in_event_loop
async def test_delivery_resumes_after_a_failed_read(new_layer, monkeypatch):
    def read(reader):
        if errors:
            raise errors.pop()
        return original(reader)

    layer = new_layer()
    original = Reader.read
    channel = await join(layer)
    errors = [OperationalError("The file is being replaced.")] * 5
    monkeypatch.setattr(endpoint, "RETRY_DELAY_S", 0)
    monkeypatch.setattr(Reader, "read", read)
    await layer.group_send("room", numbered(1))
    assert await layer.receive(channel) == numbered(1)


@in_event_loop
async def test_invalid_messages_and_channels_get_clear_errors(new_layer):
    layer = new_layer()
    for value in (object(), {1, 2}, 2**64, {(1, 2): 3}):
        with pytest.raises(TypeError, match="cannot be serialized"):
            await layer.group_send("room", numbered(value))
    with pytest.raises(TypeError, match="must be a dict"):
        await layer.send("jobs", "text")
    with pytest.raises(MessageTooLarge, match="send its key instead"):
        await layer.send("jobs", numbered(bytes(layer_module.MESSAGE_BYTES_MAX)))
    with pytest.raises(ValueError, match="belongs to another process"):
        await layer.receive(await new_layer().new_channel())
    with pytest.raises(ImproperlyConfigured, match="missing or not replicated"):
        await new_layer(database="unknown").group_send("room", numbered(1))


def test_a_missing_table_is_reported_until_it_is_created(new_layer):
    layer = new_layer()
    with connection.schema_editor() as editor:
        editor.delete_model(ChannelMessage)
    try:
        for call in (layer.new_channel, lambda: layer.group_send("room", numbered(1))):
            with pytest.raises(ImproperlyConfigured, match="migrate --database default"):
                asyncio.run(call())
        # A subscription would log an error twice a second.
        assert layer._endpoint._subscription is None
    finally:
        with connection.schema_editor() as editor:
            editor.create_model(ChannelMessage)
    assert asyncio.run(drain(layer, asyncio.run(join(layer)))) == []


# -- Threads and processes ----------------------------------------------------------------------


def test_several_event_loops_receive_at_once(new_layer):
    layer = new_layer()
    channels = [asyncio.run(join(layer)) for _ in range(3)]
    with ThreadPoolExecutor(3) as executor:
        receivers = [executor.submit(asyncio.run, layer.receive(name)) for name in channels]
        wait_until(lambda: all(map(layer._endpoint.inboxes.is_awaited, channels)), "the receivers")
        asyncio.run(layer.group_send("room", numbered(1)))
        assert [receiver.result(TIMEOUT_S) for receiver in receivers] == [numbered(1)] * 3


def test_a_forked_child_has_its_own_channels_and_threads(new_layer):
    async def in_child():
        assert not layer._endpoint.owns(parent_name)
        channel = await join(layer)
        await layer.group_send("room", numbered(2))
        assert await layer.receive(channel) == numbered(2)

    layer = new_layer()
    parent_name = f"specific.{layer._endpoint.id}!name"
    asyncio.run(layer.group_send("room", numbered(1)))
    child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(in_child()))
    child.start()
    child.join(TIMEOUT_S)
    child.kill()
    assert child.exitcode == 0
    assert ChannelMessage.objects.count() == 2


def test_a_discarded_layer_stops_its_threads(transactional_db):
    layer = ChannelLayer()
    asyncio.run(layer.new_channel())
    thread = layer._endpoint.reader._thread
    del layer
    gc.collect()
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()


def test_the_layer_needs_no_celery_and_raftdjango_needs_no_channels():
    script = """
import sys, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "raftdjango"])
sys.modules["celery"] = sys.modules["kombu"] = None
django.setup()
assert "channels" not in sys.modules
import raftdjango.channels
"""
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


@in_event_loop
async def test_group_send_does_not_fail_once_some_members_have_the_message(new_layer, caplog):
    def append_except_copies(alias, rows):
        if rows[0].kind == ChannelMessage.Kind.QUEUED:
            raise ClusterUnavailable("Nothing was written.")
        append(alias, rows)

    append = broadcasts.append
    layer = new_layer()
    channel = await join(layer)
    await layer.group_add("room", "normal")
    with mock.patch.object(broadcasts, "append", append_except_copies):
        await layer.group_send("room", numbered(1))
    assert await drain(layer, channel) == [1]
    assert "may not have reached" in caplog.text
