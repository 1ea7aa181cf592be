"""How often cache calls wait for current data, and how they avoid waiting for a known outage."""

import asyncio
import threading

import pytest
from django.db import connection, transaction

from raftdjango.backends.node_client import outages, work
from raftdjango.cache import event_loop, known_outages, redis_methods
from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.testing.cluster import InProcessClient
from raftdjango.testing.faults import inject, unavailable
from tests.raftdjango.cache.either_cache import either_cache
from tests.support.backend.consistency_support import balance, clock, node

__all__ = ["clock", "either_cache", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
only_replicated = pytest.mark.parametrize("either_cache", ["ReplicatedCache"], indirect=True)


@pytest.mark.parametrize("arguments", [("set", "key", 1), ("add", "key", 1), ("delete", "price")])
def test_a_transaction_that_begins_with_a_cache_write_reads_current_data(
    either_cache, node, monkeypatch, arguments
):
    # A leader that has been replaced grants the lock although the machine is behind.
    monkeypatch.setitem(vars(node.client), "lock", node._lock)
    with transaction.atomic():
        getattr(either_cache, arguments[0])(*arguments[1:])
        assert balance() == 7


def test_a_cache_read_in_a_script_waits(either_cache, node):
    node.behind(lambda: either_cache.set("price", 2))
    assert either_cache.get("price") == 2


@only_replicated
def test_a_script_waits_once_for_each_operation(either_cache, node, monkeypatch):
    monkeypatch.setattr(redis_methods, "SCAN_ROWS", 2)
    either_cache.set_many(dict.fromkeys("abcde", 1))
    balance()
    expected = {
        ("get_many", "abcde"): 1,
        ("ttl", "a"): 1,
        ("keys", "*"): 1,
        ("get_or_set", "new", 1): 1,
        ("incr", "a"): 0,
        ("set", "a", 1): 0,
        ("delete_pattern", "?"): 2,  # The first write may change nothing, and must be confirmed.
    }
    for (method, *arguments), count in expected.items():
        node.asked.clear()
        getattr(either_cache, method)(*arguments)
        assert len(node.asked) == count, method


@only_replicated
def test_a_slow_commit_of_the_cache_does_not_cost_a_request_its_proofs(
    either_cache, clock, monkeypatch
):
    propose = InProcessClient.propose

    def propose_slowly(*args, **kwargs):
        clock.sleep(0.02)
        return propose(*args, **kwargs)

    monkeypatch.setattr(InProcessClient, "propose", propose_slowly)
    with work.recognized():
        moment = work.moment()
        either_cache.set("price", 2)
        either_cache.get("price")
        assert work.moment() == moment
        clock.sleep(0.02)  # The request calls another service.
        either_cache.get("price")
        assert work.moment() > moment


@only_replicated
def test_a_helper_thread_does_not_cost_a_request_its_proofs(either_cache, clock, monkeypatch):
    call_and_clean_up = event_loop._call_and_clean_up

    def change_threads_slowly(function):
        clock.sleep(0.02)
        result = call_and_clean_up(function)
        clock.sleep(0.02)
        return result

    async def view():
        with work.recognized():
            assert [either_cache.get("price"), either_cache.get("price")] == [1, 1]
            assert work.moment() == work.current().began_at

    monkeypatch.setattr(event_loop, "_call_and_clean_up", change_threads_slowly)
    asyncio.run(view())


# -- Known outages ---------------------------------------------------------------------------------


class SilentNode:
    """A raftnode that answers no request for a proof until the test lets it."""

    def __init__(self):
        self.request_count = 0
        self.answers = threading.Event()

    def refresh(self, **options):
        self.request_count += 1
        assert self.answers.wait(60)
        return 0

    def recover(self):
        self.answers.set()
        for probe, _ in known_outages._probes.get().values():
            probe.result()


@pytest.fixture
def silent_node(either_cache, monkeypatch):
    node = SilentNode()
    monkeypatch.setattr(known_outages, "component_overrides", {})
    monkeypatch.setattr(known_outages, "_write_failed_at", {})
    monkeypatch.setattr(known_outages, "OUTAGE_TIMEOUT_S", 0)
    monkeypatch.setattr(outages, "_failed_at", {})
    monkeypatch.setattr(InProcessClient, "refresh", lambda self, **options: node.refresh())
    yield node
    node.recover()


def test_a_page_meets_an_outage_once_and_is_cached_again_afterwards(either_cache, silent_node):
    with local():
        with inject(unavailable, times=None) as commits:
            for number in range(30):
                either_cache.set(f"template.cache.{number}", "text")
                assert either_cache.get_or_set(number, "text") == "text"
            with pytest.raises(ClusterUnavailable, match="cannot reach its cluster"):
                either_cache.set("code", 1234)
        silent_node.recover()
        assert (commits.happened, silent_node.request_count) == (1, 1)
        either_cache.set("template.cache.menu", "text")
        assert either_cache.get("template.cache.menu") == "text"


@only_replicated
def test_an_event_loop_does_not_wait_for_a_known_outage(either_cache, silent_node):
    async def view():
        for call in [either_cache.get, either_cache.keys, either_cache.delete] * 5:
            with pytest.raises(ClusterUnavailable, match="cannot reach its cluster"):
                call("price")
        with local():
            assert either_cache.get("price") == 1
        silent_node.recover()
        assert silent_node.request_count == 1
        assert either_cache.get("price") == 1

    outages.record_failure(connection.alias)
    asyncio.run(view())
