"""Tests of which cache writes take effect if the caller's data is older than another writer's.

Unless a test says otherwise, the caller is on a replica, and so reads without waiting.
"""

import asyncio
import logging
from contextlib import contextmanager, nullcontext
from contextvars import Context
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import close_caches
from django.core.signals import request_finished, request_started
from django.db import connections, transaction
from django.http import HttpResponse
from django.views.decorators.cache import cache_page

from raftdjango.backends.node_client import work
from raftdjango.backends.sqlite3 import read_waits
from raftdjango.cache import ReplicatedCache, database, dropped_values, refills, restores
from raftdjango.consistency import bounded, linearizable, local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.transaction import positions
from raftdjango.transaction.positions import Position, Receiver
from tests.raftdjango.cache.tables import query
from tests.support.backend.helpers import elsewhere

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("leave_no_tables"),
]

FAR_AHEAD = Position("default", "", 10**9)


@pytest.fixture(autouse=True)
def waits(monkeypatch):
    """Enable positions for test databases. Each wait times out at once, and calls this mock."""
    wait_applied = mock.Mock(return_value=False)
    monkeypatch.setattr(positions, "component_overrides", {})
    monkeypatch.setattr(positions, "wait_applied", wait_applied)
    monkeypatch.setattr(positions, "WAIT_AGAIN_AFTER_S", 3600)
    monkeypatch.setattr(refills, "CATCH_UP_TIMEOUT_S", 0)
    monkeypatch.setattr(refills, "_receiver", Receiver())
    yield wait_applied
    request_finished.send(None)


@pytest.fixture(autouse=True)
def is_replica(monkeypatch):
    is_replica = mock.Mock(return_value=True)
    monkeypatch.setattr(read_waits, "is_replica", is_replica)
    return is_replica


def write_at(position, write):
    with mock.patch.object(database, "current_positions", return_value=[position]):
        write()


def catch_up():
    query("DELETE FROM raft_cache_position")
    request_finished.send(None)


@pytest.fixture
def behind(cache, cache_tables):
    """A cache that was cleared at a log position that this machine cannot catch up to."""
    write_at(FAR_AHEAD, cache.clear)
    return cache


def test_a_page_with_many_fragments_waits_once_and_stores_none_of_them(behind, waits):
    keys = [f"template.cache.{number}" for number in range(5)]
    for key in keys:
        assert behind.get(key) is None
        behind.set(key, "old")
    assert behind.get_many(keys) == {}
    assert waits.call_count == 1


def test_set_many_deletes_only_the_missed_keys(behind):
    behind.set("history", [1])
    assert behind.get("history") == [1]
    assert behind.get("missed") is None
    assert behind.set_many({"missed": 1, "history": [1, 2], "unread": 3}) == ["missed"]
    assert behind.get_many(["missed", "history", "unread"]) == {"history": [1, 2], "unread": 3}


def test_a_stale_refill_removes_a_value_that_was_stored_after_the_miss(behind):
    assert behind.get("key") is None
    behind._database.store({":1:key": b"concurrent."}, lambda: None, is_fill=False)
    behind.set("key", "old")
    assert "key" not in behind


@pytest.fixture
def fill_only():
    return ReplicatedCache("other", {"OPTIONS": {"FILL_ONLY": True}})


def test_a_timestamp_is_stored_but_a_result_that_was_fetched_with_it_is_not(behind, fill_only):
    fill_only.set_many({"stamp": 2.0, "result": (1.0, "old")})
    fill_only.get_many(["stamp", "result"])
    fill_only.set_many({"stamp": 3.0, "result": (3.0, "old")})
    assert fill_only.get_many(["stamp", "result"]) == {"stamp": 3.0}


def test_an_ordinary_cache_never_deletes_a_key_that_the_caller_found(behind):
    behind.set("cart", ["tea"])
    behind.get_many(["cart", "banner"])
    behind.set("cart", ["tea", "milk"])
    assert behind.get("cart") == ["tea", "milk"]


def test_a_miss_does_not_affect_another_thread(behind):
    request_started.send(None)
    behind.get("status")
    elsewhere(lambda: Context().run(behind.set, "status", "done"))
    assert behind.get("status") == "done"


def test_a_miss_does_not_affect_the_next_celery_task(behind):
    behind.get("status")
    close_caches()
    behind.set("status", "done")
    assert behind.get("status") == "done"


def test_a_write_after_a_successful_add_is_not_a_refill(behind):
    behind.get("webhook")
    assert behind.add("webhook", "started")
    behind.set("webhook", "done")
    assert behind.get("webhook") == "done"


@contextmanager
def older_snapshot(cache, key):
    """Run a transaction on a healthy machine, and read a key that another request has deleted."""

    def invalidate():
        Group.objects.create(name="theirs")
        cache.delete(key)

    with transaction.atomic():
        Group.objects.count()
        connections["default"].replication.transaction.yield_lock()
        elsewhere(invalidate)
        cache.get(key)
        yield
        transaction.set_rollback(True)


@pytest.mark.parametrize("method", ["set", "add", "get_or_set"])
def test_an_older_snapshot_drops_only_known_fills_of_other_keys(cache, fill_only, method):
    with older_snapshot(cache, "unrelated"):
        for backend, key in [(cache, "code"), (fill_only, "price")]:
            backend.get(key)
            getattr(backend, method)(key, 1)
    assert cache.get_many(["code", "price"]) == {"code": 1}


@pytest.fixture
def log(caplog, monkeypatch):
    monkeypatch.setattr(dropped_values, "_logged_at", {})
    caplog.set_level(logging.INFO, "raftdjango.cache")
    return caplog


@pytest.mark.parametrize("method", ["set", "set_many", "add", "get_or_set"])
def test_dropped_values_are_logged_once_without_their_keys(behind, log, method, monkeypatch):
    def refill(key):
        behind.get(key)
        arguments = [{key: 1}] if method == "set_many" else [key, 1]
        getattr(behind, method)(*arguments)

    refill("secret-1")
    refill("secret-2")
    (record,) = log.records
    assert record.levelname == "WARNING"
    assert "This machine had not caught up" in record.message
    assert "secret" not in record.message
    monkeypatch.setattr(dropped_values, "LOG_INTERVAL_S", 0)
    refill("secret-3")
    assert len(log.records) == 2


def test_a_routinely_dropped_fill_does_not_hide_the_warning(cache, fill_only, log):
    with older_snapshot(cache, "code"):
        fill_only.get("code")
        fill_only.set("code", 1)
        cache.get("code")
        cache.set("code", 1)
    assert [record.levelname for record in log.records] == ["INFO", "WARNING"]
    assert "another process's write to that key" in log.records[1].message


def test_a_stored_value_is_not_logged(cache, log):
    with older_snapshot(cache, "unrelated"):
        cache.get("code")
        cache.set("code", 1)
    assert not log.records


def test_an_older_snapshot_does_not_hide_the_owner_of_a_lock(cache):
    with older_snapshot(cache, "lock"):
        assert cache.add("lock", "token")
        assert cache.get("lock") == "token"


def test_a_stale_page_is_not_stored_if_only_its_list_of_headers_was_missed(behind, rf, log):
    cache_page(60)(lambda request: HttpResponse("old"))(rf.get("/"))
    assert behind.keys("*") == []
    assert "The cache dropped a value" in log.text


def test_no_fragment_is_stored_from_a_query_that_ran_before_a_wait(behind, waits, monkeypatch):
    monkeypatch.setattr(refills, "RECENT_QUERY_S", 3600)
    waits.return_value = True
    count = Group.objects.count()
    for key in ["template.cache.first", "template.cache.second"]:
        behind.get(key)
        behind.set(key, count)
        query("DELETE FROM raft_cache_position")  # Only the first fragment has to wait.
    assert behind.keys("*") == []


def test_an_outer_fragment_is_not_stored_if_an_inner_fragment_is_stale(cache):
    write_at(FAR_AHEAD, lambda: cache.delete("inner"))
    cache.get("outer")
    cache.get("inner")
    cache.set("outer", "old")
    assert "outer" not in cache


def test_the_writer_of_another_key_does_not_affect_a_reader(cache, waits):
    write_at(FAR_AHEAD, lambda: cache.delete("unrelated"))
    cache.get_or_set("key", 1)
    assert cache.get("key") == 1
    waits.assert_not_called()


def test_a_miss_does_not_affect_the_next_request(behind):
    behind.get("key")
    request_finished.send(None)
    behind.set("key", 1)
    assert behind.get("key") == 1


def test_synchronous_calls_in_async_code_store_no_stale_refill(cache):
    async def view():
        key = f"page{cache.get('generation')}"
        cache.get(key)
        cache.set(key, "old")

    write_at(FAR_AHEAD, lambda: cache.set("generation", 2))
    asyncio.run(view())
    assert "page2" not in cache


def test_locks_and_counters_stay_exact_after_a_stale_miss(behind):
    behind.get("key")
    assert behind.add("key", 5)
    assert not behind.add("key", 5)
    assert behind.get("key") is None
    assert behind.incr("key") == behind.get("key") == 6


@pytest.mark.parametrize(("current", "visible"), [("old", "old"), ("new", None)])
def test_add_reveals_a_hidden_value_only_if_it_is_still_current(behind, current, visible):
    behind.get("key")
    behind.add("key", "old")
    catch_up()
    behind.get("key")
    assert not behind.add("key", current)
    assert behind.get("key") == visible


def test_get_or_set_replaces_a_hidden_value(behind):
    assert behind.get_or_set("key", "old") == "old"
    catch_up()
    assert behind.get_or_set("key", "new") == behind.get("key") == "new"


def test_a_new_session_is_stored(behind, settings):
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    session = SessionStore()
    session.create()
    session["user"] = 1
    session.save()
    assert SessionStore(session.session_key)["user"] == 1


@pytest.mark.parametrize("has_written", [False, True])
def test_a_transaction_with_an_older_snapshot_neither_waits_nor_refills(cache, waits, has_written):
    def invalidate():
        Group.objects.create(name="theirs")
        cache.delete("key")

    with transaction.atomic():
        Group.objects.count()
        if has_written:
            Group.objects.create(name="mine")
        connections["default"].replication.transaction.yield_lock()
        elsewhere(invalidate)
        cache.get("key")
        cache.set("key", "old")
        transaction.set_rollback(True)
    assert "key" not in cache
    waits.assert_not_called()


def test_a_transaction_that_blocks_the_applier_does_not_wait(behind, waits):
    with transaction.atomic():
        Group.objects.create(name="mine")
        assert behind.get("key") is None
    waits.assert_not_called()


def test_a_query_that_ran_before_a_successful_wait_is_not_cached(behind, waits, monkeypatch):
    monkeypatch.setattr(refills, "RECENT_QUERY_S", 3600)
    waits.return_value = True
    count = Group.objects.count()
    behind.get("key")
    behind.set("key", count)
    assert "key" not in behind


def test_async_code_is_assumed_to_have_queried_before_a_successful_wait(behind, waits, monkeypatch):
    async def view():
        behind.get("key")
        behind.set("key", "old")

    monkeypatch.setattr(refills, "RECENT_QUERY_S", 0)
    waits.return_value = True
    asyncio.run(view())
    assert "key" not in behind


def test_the_first_request_of_a_rate_limit_is_recorded(behind, clock):
    behind.get_many(["history", "prices"])
    assert behind.set_many({"history": [clock.seconds], "prices": [9.5]}) == ["prices"]


def test_delete_pattern_protects_a_matching_key_that_was_missing(cache):
    write_at(FAR_AHEAD, lambda: cache.delete_pattern("price:*"))
    cache.get("price:1")
    cache.set("price:1", "old")
    assert "price:1" not in cache


@pytest.mark.parametrize(
    "change", [{"cluster": "another"}, {"alias": "unknown"}, {"alias": "plain"}]
)
def test_a_position_in_another_log_is_ignored(cache, waits, change, monkeypatch):
    monkeypatch.setattr(positions, "_SELECT_APPLIED", "SELECT 'this cluster', 1000000")
    write_at(FAR_AHEAD._replace(**change), cache.clear)
    cache.get_or_set("key", 1)
    assert cache.get("key") == 1
    waits.assert_not_called()


def test_a_position_beyond_the_end_of_the_log_is_checked_once(behind, waits, monkeypatch):
    monkeypatch.setattr(refills, "CATCH_UP_TIMEOUT_S", 60)
    behind.get("key")
    behind.get_or_set("key", 1)
    assert behind.get("key") == 1
    assert waits.call_count == 1


def test_a_bucket_keeps_only_its_highest_position(cache):
    for index in [1, 3, 2, 4]:
        write_at(FAR_AHEAD._replace(log_index=index), lambda: cache.set("key", 1))
        if index == 2:
            assert query("SELECT max(log_index) FROM raft_cache_position") == [(3,)]
    assert query("SELECT log_index FROM raft_cache_position WHERE bucket >= 0") == [(4,)]


def test_a_transaction_marks_all_its_keys_again_in_one_commit(cache):
    proposer = connections["other"].replication.proposer
    with transaction.atomic():
        cache.delete("first")
        Group.objects.create(name="mine")
        cache.set("second", 1)
        commits = proposer.commit_count
    assert proposer.commit_count == commits + 1
    index = connections["default"].replication.last_index
    assert query("SELECT log_index FROM raft_cache_position WHERE bucket >= 0") == [
        (index,),
        (index,),
    ]


def test_a_transaction_marks_its_keys_again_even_without_blind_writes(cache, monkeypatch):
    monkeypatch.setattr(database, "_allows_blind_write", lambda *args: False)
    with transaction.atomic():
        cache.delete("key")
        Group.objects.create(name="mine")
    index = connections["default"].replication.last_index
    assert query("SELECT log_index FROM raft_cache_position WHERE bucket >= 0") == [(index,)]


@contextmanager
def behind_a_restore():
    state = restores.RestoreState({"default"}, [], is_writer_behind=False)
    with (
        mock.patch.object(restores, "read_state", return_value=state),
        mock.patch.object(database, "schema_position", return_value=FAR_AHEAD),
    ):
        yield


def test_a_value_that_was_computed_just_before_a_restore_is_not_stored(cache, log):
    cache.set("key", "older")
    with behind_a_restore():
        cache.set("key", "old")
    assert cache.get("key") is None
    assert "A database was restored" in log.text


def test_on_a_member_a_set_raises_instead_of_being_dropped_by_a_restore(cache, is_replica):
    is_replica.return_value = False
    cache.set("key", "older")
    with behind_a_restore():
        with pytest.raises(ClusterUnavailable, match="a restore has just replaced"):
            cache.set("key", "old")
        cache.set("template.cache.menu", "old")
    assert cache.get_many(["key", "template.cache.menu"]) == {}


@pytest.fixture
def new_cluster(monkeypatch):
    """Give the test databases a cluster id, which they normally don't have."""
    query_position = positions._query_position
    monkeypatch.setattr(restores, "_clusters", {})
    monkeypatch.setattr(
        positions, "_query_position", lambda *args: query_position(*args)._replace(cluster="new")
    )


def test_cache_works_after_another_database_was_recreated_and_is_still_empty(cache, new_cluster):
    write_at(Position("default", "old cluster", 5), cache.clear)
    with mock.patch.object(database, "current_positions", return_value=[]):
        cache.set("page", 1)
    assert cache.get("page") == 1


def test_a_recovery_empties_the_cache_once_for_all_shards(cache, new_cluster):
    old = [Position(alias, "old cluster", 5) for alias in ("default", "other")]
    with mock.patch.object(database, "current_positions", return_value=old):
        cache.set("page", 1)
    # The database "other" stands in for a shard that the first writer has not used.
    with mock.patch.object(restores, "used_databases", return_value=[]):
        assert cache.add("lock", 1)
    write_at(positions.schema_position("other"), lambda: cache.set("page", 2))
    assert not cache.add("lock", 2)


@pytest.mark.parametrize("method", ["set", "get_or_set"])
def test_replacing_a_value_that_cannot_be_loaded_is_a_refill(behind, method):
    behind.set("key", Group())
    with mock.patch("django.db.models.base.model_unpickle", side_effect=LookupError):
        assert behind.get("key") is None
        getattr(behind, method)("key", "stale")
    catch_up()
    assert behind.get("key") is None


# -- Code that waits for current data --------------------------------------------------------------

REFILLS = pytest.mark.parametrize("method", ["set", "add", "get_or_set"])


@pytest.fixture(params=["request", "script"])
def waiting_code(request, is_replica, cache, cache_tables):
    """Run on a member that is behind the writer of the key "generation"."""
    write_at(FAR_AHEAD, lambda: cache.set("generation", 2))
    is_replica.return_value = False
    with work.recognized() if request.param == "request" else nullcontext():
        yield


def is_refilled(cache, method, key="code"):
    cache.get("generation")
    cache.get(key)
    getattr(cache, method)(key, 1)
    return key in cache


@REFILLS
@pytest.mark.usefixtures("waiting_code")
def test_code_that_waits_stores_its_value_although_the_machine_is_behind(cache, method, log):
    assert is_refilled(cache, method)
    assert not log.records


@pytest.mark.usefixtures("waiting_code")
def test_code_that_waits_drops_only_recognized_refills(cache, fill_only):
    write_at(FAR_AHEAD, lambda: cache.delete("price"))
    assert not is_refilled(cache, "get_or_set", "price")
    assert is_refilled(cache, "set", "price")
    assert not is_refilled(cache, "set", "template.cache.menu")
    assert not is_refilled(fill_only, "set", "flag")
    assert not is_refilled(fill_only, "add", "switch")


def test_on_a_member_a_code_is_stored_right_after_its_key_was_deleted(cache, is_replica, log):
    is_replica.return_value = False
    with older_snapshot(cache, "code"):
        cache.set("code", 1234)
    assert cache.get("code") == 1234
    assert not log.records


@pytest.mark.usefixtures("waiting_code")
def test_only_the_strictest_consistency_level_counts_as_waiting(cache):
    for number, level in enumerate([local(), bounded(5), linearizable()]):
        with level:
            assert is_refilled(cache, "set", f"code{number}") == (number == 2)


@pytest.mark.usefixtures("waiting_code")
def test_a_project_with_local_reads_does_not_count_as_waiting(cache, settings):
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "DEFAULT_CONSISTENCY": "local"}
    assert not is_refilled(cache, "set")


@pytest.mark.parametrize("use", [lambda c: c.get("key"), lambda c: c.add("lock", 1)])
def test_a_request_waits_again_after_it_has_learned_that_the_machine_is_behind(
    behind, is_replica, use, monkeypatch
):
    monkeypatch.setattr(work, "before_statement", lambda: None)
    is_replica.return_value = False
    with work.recognized():
        Group.objects.count()
        waiter = connections["default"].replication.transaction.waiter
        assert waiter.is_settled
        use(behind)
        assert not waiter.is_settled
