"""Fixtures that provide a disk or a cluster whose power a test can cut."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.power_cuts.cluster import PowerCluster
from tests.system.power_cuts.disk import Disk
from tests.system.power_cuts.site import Site


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    can_mount = os.geteuid() == 0 and Path("/dev/loop-control").exists()
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.cluster)
            item.add_marker(pytest.mark.needs("mkfs.ext4"))
            item.add_marker(pytest.mark.skipif(not can_mount, reason="needs root and loop devices"))


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    with Disk(tmp_path / "disk") as disk:
        yield disk


@pytest.fixture
def bare_cluster(tmp_path: Path) -> Iterator[PowerCluster]:
    """Three machines whose raftnodes the test has to start."""
    with PowerCluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        yield cluster


@pytest.fixture
def cluster(bare_cluster: PowerCluster) -> PowerCluster:
    """Three running nodes with the project's tables."""
    bare_cluster.start_and_migrate()
    return bare_cluster


@pytest.fixture
def new_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Site]]:
    """A function that creates a `Site` with empty machines, and closes the previous site."""
    with ExitStack() as stack:

        def create(size: int = 3, site_class: type[Site] = Site, **options: object) -> Site:
            stack.close()
            directory = tmp_path_factory.mktemp("site")
            print(f"The logs are in {directory / 'logs'}.")
            return stack.enter_context(site_class(directory, size, **options))

        yield create


@pytest.fixture
def site(new_site: Callable[..., Site]) -> Site:
    """Three running nodes, each with an application process that keeps writing."""
    site = new_site()
    site.start_and_migrate()
    site.write()
    return site
