"""A pytest plugin that sets Django up, and records the outcome of each of Celery's tests."""

from __future__ import annotations

import os
from pathlib import Path

import django
import pytest

from tests.system.celery_suite.expected import PART_VARIABLE
from tests.system.django_suite.live.outcomes import FAILED, OUTCOMES_VARIABLE, Outcomes
from tests.system.third_party.plugin import note

_outcomes = Outcomes()


def pytest_sessionstart() -> None:
    django.setup()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    part, parts = map(int, os.environ[PART_VARIABLE].split("/"))
    items[:] = items[part::parts]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if _outcomes.tests.get(report.nodeid) != FAILED:  # A subtest has a report of its own.
        note(_outcomes, report)


def pytest_sessionfinish() -> None:
    _outcomes.write(Path(os.environ[OUTCOMES_VARIABLE]))
