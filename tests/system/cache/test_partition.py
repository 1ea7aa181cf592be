"""The cache and the uploads on a machine that is partitioned from the two other real nodes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count, product

import pytest

from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.cache_libraries.site import PROTOCOLS, Site, new_address
from tests.system.workloads.links import Links

pytestmark = pytest.mark.cluster

ALIASES = {"default": "default", "loop": "default", "table": "table"}
"""The cache that each variant of a view uses."""
PAGE = f"sale{'.' * 12}0"
_numbers = count()


@pytest.fixture
def links():
    with closing(Links()) as links:
        yield links


@pytest.fixture
def site(tmp_path, links):
    settings = f"{__package__}.partitioned.settings"
    with Cluster(tmp_path, django_settings=settings, COMMIT_TIMEOUT_S=4) as cluster:
        cluster.files += ["cache.sqlite3", "files.sqlite3"]
        for name in cluster.names:
            links.listen(name, *cluster.move_behind_proxy(name))
        cluster.start_and_migrate()
        site = Site(cluster)
        site.workers["n1"].call("prepare")
        cluster.settle()
        yield site


def send_codes(site, name):
    """Store a code in every way at once, and return the status by cache and key."""

    def send(case):
        protocol, variant, query = case
        key = f"code{next(_numbers)}"
        status, _ = site.request((name, protocol), f"code/{variant}/{key}{query}")
        return (ALIASES[variant], key), status

    cases = list(product(PROTOCOLS, ALIASES, ["", "?local"]))
    with ThreadPoolExecutor(len(cases)) as pool:
        return dict(pool.map(send, cases))


def throttle_statuses(site, name, path, address, requests):
    servers = [(name, PROTOCOLS[number % 2]) for number in range(requests)]
    return [site.request(server, path, address=address)[0] for server in servers]


def test_a_partitioned_machine_loses_no_code_and_exceeds_no_limit(site, links):
    addresses = {f"throttled/{kind}": new_address() for kind in ("stock", "exact")}
    for path, address in addresses.items():
        assert throttle_statuses(site, "n1", path, address, 5) == [200] * 5
    statuses = send_codes(site, "n1")
    assert set(statuses.values()) == {200}

    links.cut([("n1", "n2"), ("n1", "n3")])
    # The first calls discover the outage, and the later calls already know about it.
    failed = send_codes(site, "n1") | send_codes(site, "n1")
    assert set(failed.values()) <= {503, 504}
    for protocol in PROTOCOLS:
        server = ("n1", protocol)
        for variant in ALIASES:
            assert site.page(server, f"page/{variant}?local") == PAGE
            assert site.request(server, f"page/{variant}")[0] == 503
        assert site.page(server, "media/public/logo.txt?local") == "logo"
        assert site.request(server, "media/public/logo.txt")[0] == 503
    for path, address in addresses.items():
        for query in ("", "?local"):
            assert set(throttle_statuses(site, "n1", path + query, address, 22)) == {503}
        assert throttle_statuses(site, "n2", path, address, 16) == [200] * 15 + [429]
    statuses |= failed | send_codes(site, "n2")

    links.heal()
    wait_until(lambda: set(send_codes(site, "n1").values()) == {200}, "n1 to store codes again")
    for path, address in addresses.items():
        assert throttle_statuses(site, "n1", path, address, 2) == [429, 429]
    for (alias, key), status in statuses.items():
        if status != 504:
            assert site.workers["n3"].call("stored_codes", alias, [key]) == [key] * (status == 200)
