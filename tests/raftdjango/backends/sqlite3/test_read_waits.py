"""Code outside requests sees the writes that precede it, or else its read fails."""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import math
import os
import sys
from io import StringIO
from types import SimpleNamespace
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.checks import registry
from django.core.management import call_command
from django.db import connections, transaction
from greenlet import greenlet
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftdjango.backends.node_client import work
from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.node_client.work import BLOCKED_S_MIN
from raftdjango.backends.node_client.worker_waits import LOADING_TIMEOUT_S
from raftdjango.backends.sqlite3 import read_waits
from raftdjango.backends.sqlite3.read_waits import OUTAGE_TIMEOUT_S
from raftdjango.consistency import bounded, linearizable, local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.consistency_support import _raftnode, balance, clock, node
from tests.support.backend.first_reads import READS
from tests.support.backend.helpers import raw
from tests.support.backend.models import Account

__all__ = ["_raftnode", "clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


# -- When code waits -------------------------------------------------------------------------------


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_every_kind_of_read_waits_and_does_so_before_it_requests_a_lock(node, monkeypatch, read):
    def lock_without_catching_up(take, *, timeout_s):
        assert node.asked, "a replaced leader can grant a lock on stale data"
        return node._lock(take, timeout_s=timeout_s)

    monkeypatch.setitem(vars(node.client), "lock", lock_without_catching_up)
    assert read() == 7


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_loop_that_never_pauses_waits_once_for_each_query_or_transaction(node, read):
    for amount in (8, 9):
        node.behind(lambda amount=amount: Account.objects.filter(name="ada").update(balance=amount))
        assert read() == amount
        with local():
            Account.objects.exclude(name="ada").delete()
    assert len(node.asked) == 2


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=30)
@given(
    st.lists(
        st.tuples(
            st.sampled_from([0, 0, 0, 0.0005, 0.002, 3]),
            st.sampled_from([0, 0.002, 3]),
            st.booleans(),
            st.sampled_from(["query", "iterator", "atomic, query", "DEFERRED, query"]),
        ),
        max_size=12,
    )
)
def test_work_waits_again_exactly_after_it_has_been_blocked(node, clock, steps):
    with work.recognized():
        balance()
        for blocked_s, computing_s, reconnects, read in steps:
            node.asked.clear()
            clock.sleep(blocked_s)
            clock.compute(computing_s)
            if reconnects:
                connections.close_all()
            READS[read]()
            assert len(node.asked) == (blocked_s > BLOCKED_S_MIN)


def test_work_is_not_blocked_by_its_own_waits_and_commits(node, clock, monkeypatch):
    waited_for = []

    def delay(alias, name):
        client = connections[alias].replication.client
        method = getattr(client, name)

        def slow(*args, **kwargs):
            waited_for.append((alias, name))
            clock.sleep(0.02)
            return method(*args, **kwargs)

        monkeypatch.setitem(vars(client), name, slow)

    for alias in ("default", "other"):
        delay(alias, "refresh")
        delay(alias, "propose")
    with work.recognized():
        for number in range(5):
            balance()
            Account.objects.using("other").count()
            with transaction.atomic():
                Account.objects.create(name=str(number))
    assert [alias for alias, name in waited_for if name == "refresh"] == ["default", "other"]


@work.recognized()
def test_a_block_before_one_database_counts_for_the_others(node, clock):
    balance()
    node.behind(lambda: Account.objects.update(balance=8))
    clock.sleep(0.1)
    with local():
        Account.objects.using("other").count()
    assert balance() == 8


@work.recognized()
def test_a_busy_asyncio_task_does_not_hide_that_another_is_blocked(node, clock):
    async def call_a_service(event):
        await sync_to_async(balance)()
        await event.wait()
        return await sync_to_async(balance)()

    def compute_and_read():
        clock.compute(0.1)
        return balance()

    async def keep_busy():
        event = asyncio.Event()
        caller = asyncio.create_task(call_a_service(event))
        await asyncio.sleep(0)
        await sync_to_async(balance)()
        await sync_to_async(compute_and_read)()
        node.behind(lambda: Account.objects.update(balance=8))
        event.set()
        return await caller

    assert async_to_sync(keep_busy)() == 8


def test_a_busy_greenlet_does_not_hide_that_another_is_blocked(clock):
    @work.recognized()
    def call_a_service():
        work.after_statement()
        began_at = work.moment()
        caller.parent.switch()
        work.before_statement()
        return work.moment() > began_at

    caller = greenlet(call_a_service)
    caller.switch()
    clock.compute(0.1)
    assert caller.switch() is True


def test_code_that_outlives_its_work_waits_for_each_query(node):
    with work.recognized():
        balance()
        context = contextvars.copy_context()
    node.behind(lambda: Account.objects.update(balance=8))
    assert context.run(balance) == 8


@work.recognized()
def test_a_forked_child_is_not_part_of_the_work():
    if (pid := os.fork()) == 0:
        os._exit(work.current() is not None)
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize(
    ("round_trips_s", "limit_s"),
    [
        ([0.0001], BLOCKED_S_MIN),
        ([5.0], 2 * BLOCKED_S_MIN),
        ([0.02] * 5, 0.02),
        ([0.02] * 5 + [3.0] * 100, 0.02),
        ([0.02] * 5 + [0.003], 0.003),
    ],
)
def test_work_may_be_blocked_for_as_long_as_the_fastest_wait(clock, round_trips_s, limit_s):
    for duration_s in round_trips_s:
        work.record_wait(duration_s, was_current=True)
    with work.recognized():
        began_at = work.moment()
        for factor in (0.9, 1.1):
            work.after_statement()
            clock.sleep(factor * limit_s)
            work.before_statement()
            assert (work.moment() > began_at) == (factor > 1)


def test_a_quick_wait_lowers_the_limit_after_a_slow_start(node):
    for _ in range(10):
        work.record_wait(0.5, was_current=True)
    balance()
    assert work._blocked_s_max == BLOCKED_S_MIN


@work.recognized()
@pytest.mark.parametrize("first", ["write", "skip_locked"])
def test_work_sees_what_a_lock_holder_has_written_to_another_database(
    node, clock, monkeypatch, first
):
    def wait_for_holder(request, **options):
        clock.sleep(0.5)
        return node.lock(request, **options)

    monkeypatch.setitem(vars(node.client), "lock", wait_for_holder)
    other = connections["other"].replication.client
    monkeypatch.setitem(vars(other), "refresh", mock.Mock(wraps=other.refresh))
    Account.objects.using("other").count()
    READS[f"DEFERRED, {first}"]()
    Account.objects.using("other").count()
    assert other.refresh.call_count == 2


def test_waits_for_a_slow_disk_do_not_let_work_be_blocked_for_longer(node, clock):
    def apply_slowly():
        clock.sleep(0.1)
        Account.objects.create(name=f"at {clock.now}")

    balance()
    work._fastest_wait_s = math.inf
    for _ in range(10):
        node.behind(apply_slowly)
        balance()
    assert work._blocked_s_max == BLOCKED_S_MIN


@pytest.mark.parametrize("mode", ["IMMEDIATE", "DEFERRED"])
def test_a_transaction_waits_only_before_its_first_query(node, clock, mode):
    with transaction_mode(mode), transaction.atomic():
        balance()
        yield_lock()
        clock.sleep(5)
        balance()
    assert len(node.asked) == 1


@pytest.mark.parametrize("scope", [local, unchecked])
@pytest.mark.parametrize(
    "first",
    [lambda: raw("SELECT 1"), lambda: raw("UPDATE backend_account SET name = name WHERE 0")],
)
def test_a_transaction_that_began_without_a_proof_waits_when_it_needs_one(
    node, monkeypatch, scope, first
):
    monkeypatch.setitem(vars(node.client), "lock", node._lock)
    with transaction_mode("DEFERRED"), transaction.atomic():
        with scope():
            first()
        assert node.asked == []
        node.meanwhile.clear()
        balance()
        balance()
        assert len(node.asked) == 1


def test_a_transaction_does_not_keep_the_snapshot_of_a_local_query(node):
    with transaction_mode("DEFERRED"), transaction.atomic():
        assert local()(Account.objects.count)() == 1
        assert balance() == 7


def test_a_linearizable_query_is_the_proof_of_its_transaction(node):
    with transaction_mode("DEFERRED"), transaction.atomic():
        assert [linearizable()(balance)(), balance()] == [7, 7]
    assert len(node.asked) == 1


def test_a_write_outside_a_transaction_does_not_wait(node):
    Account.objects.create(name="eva")
    assert node.asked == []


@pytest.mark.parametrize("scope", [local, unchecked, lambda: bounded(60)])
@pytest.mark.parametrize("read", ["query", "iterator", "DEFERRED, query", "IMMEDIATE, write"])
def test_nothing_waits_under_a_weaker_level(node, scope, read):
    with scope():
        READS[read]()
    assert node.asked == []


def test_nothing_waits_if_local_reads_are_the_default(node, settings):
    settings.RAFTDJANGO = {"DEFAULT_CONSISTENCY": "local"}
    assert balance() == 0


def test_a_bulk_command_waits_once(node):
    output = StringIO()
    call_command("dumpdata", "backend", stdout=output)
    assert '"balance": 7' in output.getvalue()
    assert len(node.asked) == 1


def test_the_check_command_reads_locally(node, monkeypatch):
    def query_in_a_check(**kwargs):
        assert balance() == 0
        return []

    query_in_a_check.tags = ()
    monkeypatch.setattr(registry.registry, "registered_checks", {query_in_a_check})
    node.down = True
    call_command("check", stdout=StringIO())


@pytest.mark.usefixtures("_raftnode")
@pytest.mark.parametrize(
    "place",
    [
        mock.patch.object(sys, "argv", ["manage.py", "raftnode"]),
        mock.patch.object(sys, "argv", ["manage.py", "raftctl", "status"]),
        mock.patch.object(read_waits, "is_replica", return_value=True),
        mock.patch.object(
            read_waits, "starter_for", return_value=SimpleNamespace(is_claimed=lambda: False)
        ),
    ],
    ids=["raftnode", "operator", "replica", "on demand"],
)
def test_nothing_waits_in_some_places(node, place):
    with place:
        assert balance() == 0
    assert balance() == 7


@pytest.mark.usefixtures("_raftnode")
def test_a_script_waits_even_if_its_argument_is_the_name_of_a_command(node, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["stock.py", "check"])
    assert balance() == 7


def test_a_signal_handler_can_read_during_a_wait(node, monkeypatch):
    seen = []

    def refresh(**kwargs):
        seen.append(balance())
        return node.refresh(**kwargs)

    monkeypatch.setitem(vars(node.client), "refresh", refresh)
    assert next(Account.objects.iterator()).balance == 7
    assert seen == [0]


# -- Outages ---------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_raftnode")
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_every_kind_of_read_fails_without_a_proof_and_works_afterward(node, read):
    node.down = True
    with pytest.raises(ClusterUnavailable, match="No raftnode answers"):
        read()
    node.down = False
    assert read() == 7


def test_the_error_says_whether_a_read_or_a_write_has_failed(node):
    node.down = True
    with pytest.raises(ClusterUnavailable, match=r"^The database 'default' cannot be read.*status"):
        balance()
    with pytest.raises(ClusterUnavailable, match=r"^Nothing was written: No raftnode answers"):
        READS["atomic, write"]()


def test_a_transaction_cannot_commit_after_it_has_caught_the_failure_of_a_write(node):
    def ignore_failure():
        node.down = True
        with pytest.raises(ClusterUnavailable):
            Account.objects.create(name="eva")
        node.down = False

    with pytest.raises(ClusterUnavailable), transaction.atomic():
        ignore_failure()


@pytest.mark.usefixtures("_raftnode")
def test_only_the_first_read_of_an_outage_waits_as_long_as_a_write(node, clock):
    def fail():
        node.down = True
        with pytest.raises(ClusterUnavailable):
            balance()
        node.down = False

    fail()
    fail()
    assert balance() == 7
    fail()
    clock.sleep(60)
    fail()
    assert node.asked == [10, OUTAGE_TIMEOUT_S, OUTAGE_TIMEOUT_S, 10, 10]


@pytest.mark.usefixtures("_raftnode")
@pytest.mark.parametrize(("leader", "timeouts"), [(None, [10]), ("n2", [10, 10, 10, 5])])
def test_a_machine_that_is_merely_behind_waits_longer(node, clock, monkeypatch, leader, timeouts):
    def time_out(*, timeout_s, **options):
        node.asked.append(timeout_s)
        clock.sleep(timeout_s)
        raise ClusterUnavailable("The node could not catch up before the timeout.")

    monkeypatch.setitem(vars(node.client), "refresh", time_out)
    monkeypatch.setitem(vars(node.client), "status", lambda timeout_s: {"leader": leader})
    with pytest.raises(ClusterUnavailable):
        balance()
    assert node.asked == pytest.approx(timeouts, abs=0.01)


@pytest.mark.usefixtures("_raftnode")
@pytest.mark.parametrize("outage_s", [60, 6000])
def test_a_module_that_queries_while_it_loads_outlasts_an_outage(
    node, clock, monkeypatch, tmp_path, caplog, outage_s
):
    ends_at = clock.now + outage_s

    def refresh(**kwargs):
        node.down = clock.now < ends_at
        return node.refresh(**kwargs)

    monkeypatch.setitem(vars(node.client), "refresh", refresh)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "queries.py").write_text(f"from {balance.__module__} import *\nBALANCE = balance()")
    if outage_s < LOADING_TIMEOUT_S:
        assert importlib.import_module("queries").BALANCE == 7
        del sys.modules["queries"]
    else:
        with pytest.raises(ClusterUnavailable):
            importlib.import_module("queries")
    assert caplog.text.count("pauses until") == 1
