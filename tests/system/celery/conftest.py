"""A fixture with three machines that run Celery."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.harness import STEADY
from tests.system.celery.brokers import Redis
from tests.system.celery.machines import Machines


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """Three machines that each run a Celery beat and a Celery worker.

    The tests of a module share the machines, because they are slow to start.
    """
    directory = tmp_path_factory.mktemp("machines")
    with (
        closing(Redis(directory / "redis")) as broker,
        Machines(directory, broker, COMMIT_TIMEOUT_S=30, **STEADY) as machines,
    ):
        broker.start()
        machines.start_and_migrate()
        machines.run("beat")
        machines.run("worker")
        yield machines
        machines.assert_equal()
        machines.assert_quiet_logs()
