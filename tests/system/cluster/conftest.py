"""Fixtures that provide a cluster or a site, for one test or for all tests of a module."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.cluster.sites import Site

_cases = itertools.count(1)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    directory = f"{Path(__file__).parent}/"
    for item in items:
        # Comparing `Path` objects would take a second for the whole suite.
        if str(item.path).startswith(directory):
            item.add_marker(pytest.mark.cluster)


@pytest.fixture
def bare_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that the test has to start."""
    # The timeout is generous, since a node takes seconds to start on a busy machine.
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        yield cluster


@pytest.fixture
def cluster(bare_cluster: Cluster) -> Iterator[Cluster]:
    """Three running nodes with the project's tables. Their databases must end up equal."""
    bare_cluster.start_and_migrate()
    yield bare_cluster
    bare_cluster.assert_equal()
    bare_cluster.assert_quiet_logs()


@pytest.fixture(scope="module")
def running(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Three nodes that use a module's `SETTINGS`.

    The module's tests share the nodes, and must leave them healthy.
    """
    settings = {"COMMIT_TIMEOUT_S": 30} | getattr(request.module, "SETTINGS", {})
    with Cluster(tmp_path_factory.mktemp("running"), **settings) as cluster:
        cluster.start_and_migrate()
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def shared(running: Cluster) -> Iterator[Cluster]:
    """The module's cluster, with new application processes but with the rows of earlier tests."""
    yield running
    running.assert_equal()
    running.dismiss_workers()


@pytest.fixture(scope="module")
def running_site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    """One site for all tests of a module, with the module's `SETTINGS` in `RAFTDJANGO`."""
    settings = getattr(request.module, "SETTINGS", {})
    with Cluster(
        tmp_path_factory.mktemp("site"),
        COMMIT_TIMEOUT_S=30,
        **settings,
        django_settings="tests.system.cluster.settings.ordinary",
    ) as cluster:
        cluster.start_and_migrate()
        yield Site(cluster)
        cluster.assert_quiet_logs()


@pytest.fixture
def site(request: pytest.FixtureRequest, running_site: Site) -> Iterator[Site]:
    """The module's site. Its databases must be equal after the test."""
    failed = request.session.testsfailed
    yield running_site
    if request.session.testsfailed > failed:
        # A process that is still busy would send its result to the next test.
        running_site.dismiss_workers()
    running_site.cluster.assert_equal()


@pytest.fixture
def case() -> str:
    """A unique prefix for the names of a test's rows."""
    return f"case{next(_cases):03}"


@pytest.fixture
def traffic(request: pytest.FixtureRequest, site: Site, case: str) -> Iterator[None]:
    """Create ten rows a second on the leader's machine, and assert that no write fails.

    The fixture's optional parameter is the database `OPTIONS` of the writing process.
    """
    stop = site.directory / f"{case} stops"
    options = getattr(request, "param", {})
    writer = site.worker(2, number=-1, **options).begin("traffic", str(stop), f"{case} traffic")
    wait_until(lambda: site.worker(0).call("items", f"{case} traffic"), "the first row of traffic")
    yield
    stop.touch()
    written = writer.result()
    assert written["created"]
    assert not written["errors"]
