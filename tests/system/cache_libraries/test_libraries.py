"""Libraries that use the cache work on three nodes, under WSGI and ASGI, with Redis as the control.

The steps share one cluster to save time. The cluster begins on an earlier release.
"""

import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.harness import ROOT, STEADY, Cluster, applied_index
from tests.support.harness.releases import SUPPORTED, add_current_tests, unpack
from tests.support.harness.servers import running_redis
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cache_libraries.site import PROTOCOLS, Site

pytestmark = pytest.mark.cluster

HERE = Path(__file__).parent
LOGIN = "accounts/login/"


@pytest.fixture
def cluster(tmp_path, tmp_path_factory):
    previous = unpack(SUPPORTED[0], tmp_path_factory.mktemp("previous"))
    add_current_tests(previous, HERE.relative_to(ROOT))
    settings = f"{__package__}.project.settings"
    with Cluster(tmp_path, django_settings=settings, COMMIT_TIMEOUT_S=60, **STEADY) as cluster:
        cluster.files.append("cache.sqlite3")
        cluster.roots = dict.fromkeys(cluster.names, previous)
        cluster.start_and_migrate()
        yield cluster


@pytest.mark.slow
@pytest.mark.needs("git", "redis-server")
def test_libraries_through_an_upgrade_a_slow_node_a_restore_and_an_outage(cluster, tmp_path):
    site = Site(cluster)
    check_rolling_upgrade(site)
    check_advice(site)

    with running_redis(tmp_path) as url:
        control = Site(cluster, REDIS_URL=url)
        check_ordinary_use(control)
        assert control.count_allowed("throttled", requests=24, connections=1) == 20
        # Redis is unaware of replication lag, so it serves stale values. This proves that the check
        # can detect them.
        assert outdated_after_a_slow_refill(control, "wsgi") == {"cachalot", "waffle"}
        cluster.dismiss_workers(*control.workers.values())

    check_ordinary_use(site)
    for protocol in PROTOCOLS:
        assert outdated_after_a_slow_refill(site, protocol) == set()
    with slow_node(cluster) as (slow, other):
        site.publish(other)
        check_limits(site, "?local")
        servers = [(slow, protocol) for protocol in PROTOCOLS]
        login = f"{LOGIN}?local"
        assert (
            site.count_allowed(login, method="POST", requests=6, connections=1, servers=servers)
            == 3
        )
    check_restore(site, str(tmp_path / "backup.sqlite3"))
    cluster.assert_equal()
    cluster.assert_quiet_logs()
    check_outage(site)


def test_get_or_create_does_not_trust_a_miss_that_cachalot_has_cached(tmp_path):
    settings = f"{__package__}.project.settings"
    with Cluster(tmp_path, 1, django_settings=settings, COMMIT_TIMEOUT_S=60, **STEADY) as cluster:
        cluster.files.append("cache.sqlite3")
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        counts = [worker.call("create_user_twice", f"{cached}", cached) for cached in (False, True)]
        assert counts == [1, 1]


def check_rolling_upgrade(site):
    cluster = site.cluster
    site.workers["n1"].call("call", "set", "old-entry", [0, 5])
    expected = site.publish("n1")
    assert not site.outdated_libraries(expected)
    for name in cluster.names:
        cluster.restart_with(name, ROOT)
        site.restart(name)
        assert not site.outdated_libraries(expected)
        assert site.workers[name].call("call", "get", "old-entry") == [0, 5]
        if name == "n3":
            break
        for writer in ("n1", "n3"):  # Each release invalidates the entries of the other release.
            expected = site.publish(writer)
            assert not site.outdated_libraries(expected)
        assert site.count_allowed(LOGIN, method="POST", requests=6, connections=1) == 3


def check_advice(site):
    warnings = {"raftdjango.W065", "raftdjango.W066"}
    worker = site.cluster.worker("n1", IGNORE_ADVICE="1")
    assert warnings <= set(worker.call("check_ids"))
    assert worker.call("check_ids").count("raftdjango.W065") == 3
    assert warnings.isdisjoint(site.workers["n1"].call("check_ids"))
    # Forking is safe only in this process, which has no server threads.
    assert worker.call("count_in_async_code_around_a_fork") == 3
    site.cluster.dismiss_workers(worker)


def check_ordinary_use(site):
    assert not site.outdated_libraries(site.publish("n2"))
    for protocol in PROTOCOLS:
        site.page(("n1", protocol), "async-login")
        assert site.page(("n1", protocol), "thumbnail") == "8"
        path = f"async-page?{protocol}"
        text = site.page(("n1", protocol), path)
        site.cluster.settle()
        assert {site.page(server, path) for server in site.servers} == {text}
    assert site.count_allowed(LOGIN, method="POST", requests=6, connections=1) == 3
    for worker in site.workers.values():
        worker.begin("count_under_a_lock", 5)
    for worker in site.workers.values():
        worker.result()
    assert site.workers["n1"].call("call", "incr", "count", 0) == 15


def check_limits(site, query=""):
    assert site.count_allowed(f"throttled{query}", requests=60, connections=12) == 20
    assert site.count_allowed(LOGIN + query, method="POST", requests=6, connections=1) == 3
    # allauth also rejects a request that has waited a second for its lock.
    assert 1 <= site.count_allowed(LOGIN + query, method="POST", requests=12, connections=6) <= 3


@contextmanager
def slow_node(cluster):
    """Keep a follower from applying writes to the main database.

    Yield the names of that follower and the leader.
    """
    leader = cluster.settle()
    slow = next(name for name in cluster.names if name != leader)
    with closing(sqlite3.connect(cluster.database(slow), timeout=TIMEOUT_S)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield slow, leader


def outdated_after_a_slow_refill(site, protocol):
    """Refill the cache from local reads, and return the libraries that then serve stale values.

    The node lags. It has applied the cache invalidations, but not yet the new data.
    """
    cluster = site.cluster
    with slow_node(cluster) as (slow, other):
        expected = site.publish(other)
        index = applied_index(cluster.directory / other / "cache.sqlite3")
        cache_file = cluster.directory / slow / "cache.sqlite3"
        wait_until(lambda: applied_index(cache_file) >= index, "the invalidations to arrive")
        site.pages((slow, protocol), "?local")
    return site.outdated_libraries(expected)


def check_restore(site, backup):
    cluster = site.cluster
    expected = site.publish("n1")
    cluster.raftctl("n1", "backup", backup, "--database", "default")
    assert not site.outdated_libraries(site.publish("n1"))
    cluster.raftctl("n1", "restore", backup, "--database", "default", "--yes")
    assert not site.outdated_libraries(expected)
    assert not site.outdated_libraries(site.publish("n2"))
    check_limits(site)


def check_outage(site):
    """Serve public pages from an empty cache, without a raftnode and then without a majority."""
    cluster = site.cluster
    expected = site.publish("n1")
    site.workers["n1"].call("call", "clear")
    cluster.settle()
    cluster.kill()
    cluster.settings |= {"COMMIT_TIMEOUT_S": 2, "ELECTION_TIMEOUT_MS": 500}
    site.restart("n1")
    check_public_pages(site, expected)
    cluster.start("n1")
    wait_until(lambda: cluster.status("n1", "cache").get("read_only"), "n1 to reject writes")
    check_public_pages(site, expected)
    for protocol in PROTOCOLS:
        # If a rate limiter cannot count a request, the request must not be served.
        assert site.request(("n1", protocol), LOGIN, method="POST")[0] == 503
        for path in ("throttled", "throttled?local", "waffle", "async-page"):
            assert site.request(("n1", protocol), path)[0] == 503


def check_public_pages(site, expected):
    for protocol in PROTOCOLS:
        for library in ("cachalot", "waffle", "constance"):
            assert site.page(("n1", protocol), f"{library}?local") == expected[library]
        site.page(("n1", protocol), "async-page?local")
