"""A write takes effect or raises, and only a recognized refill may be skipped."""

import os
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.contrib.sessions.backends import cache as cache_sessions
from django.core.cache.utils import make_template_fragment_key
from django.db import DatabaseError, connections, transaction
from django.http import HttpResponse
from django.template import Context, Template
from django.views.decorators.cache import cache_page

from raftdjango.cache import ReplicatedCache, failures
from raftdjango.cache.options import ENTRY_BYTES_MAX
from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionTooLarge
from raftdjango.testing.faults import failed_wait, inject, unavailable, uncertain
from raftdjango.utils import transaction_memory
from tests.raftdjango.cache.either_cache import either_cache
from tests.support.backend.helpers import elsewhere

__all__ = ["either_cache"]
pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("leave_no_tables"),
]


def render(text):
    template = Template("{% load cache %}{% cache 3600 name %}{{ text }}{% endcache %}")
    return template.render(Context({"text": text}))


@pytest.fixture
def fill_only():
    return ReplicatedCache("other", {"OPTIONS": {"FILL_ONLY": True, "MAX_BYTES": 65536}})


def test_a_page_or_fragment_that_is_too_large_is_served_uncached(cache, rf, caplog):
    text = "x" * ENTRY_BYTES_MAX
    view = cache_page(3600)(lambda request: HttpResponse(render(text)))
    assert len(view(rf.get("/")).content) == len(text)
    assert caplog.text.count("The value was not cached") == 2


def test_only_a_refill_is_skipped_while_a_machine_has_no_memory_for_it(cache, monkeypatch, caplog):
    monkeypatch.setattr(transaction_memory, "spare_memory", lambda: 0)
    value = b"x" * (transaction_memory.UNCHECKED_BYTES + 1)
    assert cache.get_or_set("report", value) == value
    assert caplog.text.count("A large value was not cached") == 1
    for write in (cache.add, cache.set):
        with pytest.raises(TransactionTooLarge):
            write("report", value)


def test_a_set_after_a_miss_is_skipped_only_under_local(cache):
    def fill():
        assert cache.get("menu") is None
        cache.set("menu", "Home")

    cache.set("price", 1)  # This creates the tables.
    with inject(unavailable, times=None, using=cache._database.alias):
        with local():
            fill()
            with pytest.raises(ClusterUnavailable):
                cache.set("code", 1234)
        with pytest.raises(ClusterUnavailable):
            fill()


WRITES = {
    "set": lambda cache: cache.set("price", 2),
    "set_many": lambda cache: cache.set_many({"price": 2}),
    "aset": lambda cache: async_to_sync(cache.aset)("price", 2),
    "add": lambda cache: cache.add("new", 2),
    "touch": lambda cache: cache.touch("price", 0),
    "incr": lambda cache: cache.incr("price"),
    "a key that resembles a page's": lambda cache: cache.set("code:template.cache.menu", 2),
    "in get_or_set": lambda cache: cache.get_or_set("new", lambda: cache.add("lock", 1)),
}


@pytest.mark.parametrize(
    ("fault", "error"), [(unavailable, ClusterUnavailable), (uncertain, CommitUncertain)]
)
def test_a_write_raises_in_an_outage(either_cache, fault, error):
    for write in WRITES.values():
        with inject(fault, times=None), pytest.raises(error):
            write(either_cache)
    assert either_cache.get_many(["price", "new"]) == {"price": 1}


def test_a_write_in_a_transaction_raises_if_its_statement_fails(either_cache, monkeypatch):
    def fail(request_lock):
        raise ClusterUnavailable("The write lock was not granted.")

    current = connections["default"].replication.transaction
    with monkeypatch.context() as patch, transaction.atomic(), pytest.raises(ClusterUnavailable):
        patch.setattr(current, "_wait_before_required_lock", fail)
        either_cache.set("price", 2)


def test_a_value_that_exceeds_the_size_of_a_transaction_raises(either_cache, monkeypatch):
    monkeypatch.setattr(connections["default"].replication.client, "transaction_bytes_max", 4096)
    with pytest.raises(TransactionTooLarge):
        either_cache.set("price", os.urandom(8192))
    assert either_cache.get("price") == 1


@pytest.mark.parametrize("fault", [unavailable, uncertain])
def test_recognized_refills_are_skipped_in_an_outage(either_cache, rf, fault):
    view = cache_page(3600)(lambda request: HttpResponse(render(request.GET["text"])))
    with inject(fault, times=None):
        assert view(rf.get("/?text=first")).content == b"first"
        assert either_cache.get_or_set("new", lambda: 3) == 3
        assert async_to_sync(either_cache.aget_or_set)("new", 4) == 4
    assert [render("second"), render("third")] == ["second", "second"]


def test_a_read_without_proof_raises_unless_it_is_local(either_cache):
    reads = [
        lambda: either_cache.get("price"),
        lambda: either_cache.get_many(["price"])["price"],
        lambda: either_cache.has_key("price"),
        lambda: either_cache.get_or_set("price", 2),
        lambda: int(render("1")),
    ]
    for read in reads:
        with inject(failed_wait, times=None), inject(unavailable, times=None):
            with pytest.raises(ClusterUnavailable):
                read()
            with local():
                assert read() == 1
                assert either_cache.get_or_set("new", 2) == 2


@pytest.mark.parametrize("either_cache", ["DatabaseCache"], indirect=True)
def test_a_read_does_not_delete_the_value_that_has_replaced_an_expired_one(either_cache):
    def store_before_deletion(execute, sql, *args):
        if sql.startswith("DELETE"):
            elsewhere(lambda: either_cache.set("price", 3))
        return execute(sql, *args)

    either_cache.set_many({"price": 2, "tax": 2}, timeout=-5)
    with inject(unavailable):
        assert either_cache.get("price") is None
    with connections["default"].execute_wrapper(store_before_deletion):
        assert either_cache.get_many(["price", "tax"]) == {}
    assert either_cache.get("price") == 3
    assert not either_cache.delete("tax")


def test_a_fill_only_cache_skips_only_a_set_that_follows_a_miss(fill_only):
    fill_only.set("stamp", 1)
    fill_only.get_many(["stamp", "result"])
    with inject(unavailable, times=None, using="other"):
        assert fill_only.set_many({"result": 1}) == ["result"]
        with pytest.raises(ClusterUnavailable):
            fill_only.set("stamp", 2)


def test_a_fragment_does_not_make_a_reading_transaction_depend_on_a_majority(cache):
    with inject(unavailable, times=None, using="other"), transaction.atomic("other"):
        assert render("first") == "first"
    with transaction.atomic("other"):
        assert render("second") == "second"
    assert render("third") == "second"


@pytest.mark.parametrize(
    "delete",
    [
        lambda cache, key: cache.delete(key),
        lambda cache, key: cache.delete_many([key]),
        lambda cache, key: cache.delete_pattern("template.*"),
        lambda cache, key: cache.clear(),
    ],
)
def test_a_fragment_that_its_transaction_deletes_stays_deleted(cache, delete):
    with transaction.atomic("other"):
        render("old")
        delete(cache, make_template_fragment_key("name"))
    assert render("new") == "new"


def test_add_in_a_fill_only_cache_hides_only_a_certain_failure(fill_only):
    assert [fill_only.add("key", 1), fill_only.add("key", 2)] == [True, False]
    with inject(unavailable, using="other"):
        assert fill_only.add("new", 1) is False
    with inject(uncertain, using="other"), pytest.raises(CommitUncertain):
        fill_only.add("new", 1)


def test_sessions_and_conditional_writes_stay_strict_in_a_fill_only_cache(fill_only, settings):
    settings.SESSION_ENGINE = cache_sessions.__name__
    with inject(unavailable, times=None, using="other"):
        with pytest.raises(ClusterUnavailable):
            fill_only.add(cache_sessions.KEY_PREFIX + "abc", {})
        with pytest.raises(ClusterUnavailable):
            fill_only.set("key", 1, nx=True)


def test_an_oversized_value_removes_the_previous_value_from_a_fill_only_cache(fill_only):
    large = bytes(9000)
    fill_only.set_many({"a": 1, "b": 1})
    fill_only.set("a", large)
    assert fill_only.set_many({"b": large, "c": 1}) == ["b"]
    assert not fill_only.add("d", large)
    assert fill_only.get_or_set("e", large) == large
    assert fill_only.get_many("abcde") == {"c": 1}


def test_only_a_refill_does_not_wait_for_a_missing_raftnode(cache, monkeypatch):
    monkeypatch.setattr(failures.FailurePolicy, "_is_raftnode_down", lambda self: True)
    assert [render("a"), render("b")] == ["a", "b"]
    cache.set("key", 1)
    assert cache.get("key") == 1


@pytest.mark.parametrize("problem", ["corrupt", "cannot be opened"])
def test_only_refills_bypass_an_unusable_file(cache, monkeypatch, tmp_path, problem, caplog):
    path = tmp_path / "cache.sqlite3"
    if problem == "corrupt":
        path.write_bytes(b"not a database" * 10_000)
    else:
        path.mkdir()
    connections["other"].close()
    with monkeypatch.context() as patch:
        patch.setitem(connections["other"].settings_dict, "NAME", str(path))
        assert render("text") == "text"
        assert cache.get_or_set("key", 2) == 2
        for call in (cache.get, cache.get_many, cache.delete, partial(cache.set, value=1)):
            with pytest.raises(DatabaseError):
                call("key")
    assert "was bypassed" in caplog.text
