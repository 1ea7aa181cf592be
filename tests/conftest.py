"""Hooks for the whole suite.

If `RAFTDJANGO_SKIP_NOTHING` is set, a test that would be skipped fails. A failure shows the end of
its cluster's logs.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps

from raftdjango.backends.sqlite3 import safe_requests
from raftdjango.backends.sqlite3.capture import written_tables
from tests.support import hypothesis_profile
from tests.support.flushing import quick_flush
from tests.support.needs import find

__all__ = ["quick_flush"]

pytest_plugins = ["tests.support.quick_modules", "tests.support.sweeps"]

# pytest shows the values in a failed assertion of a helper module only if it is registered.
pytest.register_assert_rewrite(
    "tests.raftcore.protocol.witnesses",
    "tests.raftcore.storage.snapshots",
    "tests.raftdjango.admin.cluster_page",
    "tests.raftdjango.node.applier.assigned_keys",
    "tests.raftdjango.cache.tables",
    "tests.raftdjango.celery.broker.fake_workers",
    "tests.raftdjango.node.guards.lost_writes",
    "tests.raftdjango.node.status.summary_cases",
    "tests.raftdjango.hosting.systemd.units",
    "tests.raftdjango.ops.timelines.archived_sites",
    "tests.system.archive.clocks",
)

hypothesis_profile.load()

SKIP_NOTHING = bool(os.environ.get("RAFTDJANGO_SKIP_NOTHING"))
GC_THRESHOLD = 10_000
"""Allocations between garbage collections. The default of 700 costs about 4% of the run."""


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> None:
    """Hide the caches that earlier modules have filled from the garbage collector.

    Otherwise each full collection, and the cleanup of each simulated cluster, would scan them.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _forget_earlier_writes() -> None:
    """Keep earlier tests from determining a connection's triggers, or which pages take the lock."""
    safe_requests.forget_all()
    written_tables._tables.cache_clear()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector during collection, since the collected objects stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            find(program)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Fail a test that leaves a model in Django's registry, where it would break later tests."""
    yield
    left = [
        models.pop(name).__qualname__
        for models in apps.all_models.values()
        for name, model in list(models.items())
        if "<locals>" in model.__qualname__
    ]
    assert not left, f"Define {left} under isolate_apps()."


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if SKIP_NOTHING and report.skipped:
        reason: Any = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"skipped, which this run does not allow: {reason}"
    if report.failed:
        directories = {
            getattr(fixture, "directory", None)
            for fixture in getattr(item, "funcargs", {}).values()
        }
        for log in sorted(
            log
            for directory in directories
            if isinstance(directory, Path)
            for log in directory.glob("*/*.log")
        ):
            report.sections.append((str(log), log.read_text(errors="replace")[-2000:]))
    return report
