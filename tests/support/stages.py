"""The stages of `make test` and `make test-all`, which `runner.py` runs."""

from __future__ import annotations

import os
import shlex
import sys

from tests import LOGS

PROCESSORS = os.cpu_count() or 1
PYTHON = shlex.quote(sys.executable)
NEWER_VENV = ".venv-newer"
DEPEND_ON_VERSIONS = (
    "demo_site",
    "raftdjango/admin",
    "raftdjango/applier/test_digests.py",
    "raftdjango/backends",
    "raftdjango/cache/test_event_loop.py",
    "raftdjango/cache/test_failures.py",
    "raftdjango/checks",
    "raftdjango/consistency",
    "raftdjango/events",
    "raftdjango/management",
    "raftdjango/middleware",
    "raftdjango/node/database/test_integrity_check.py",
    "raftdjango/ops/test_members.py",
    "raftdjango/ops/test_named_database.py",
    "raftdjango/ops/health/test_site_view.py",
    "raftdjango/patches",
    "raftdjango/settings",
    "raftdjango/sql",
    "raftdjango/test_exceptions.py",
    "raftdjango/test_locks.py",
    "raftdjango/test_models.py",
    "raftdjango/testing",
    "raftdjango/transaction",
    "system/demo",
    "system/manual",
    "system/test_packaging.py",
)
"""The tests whose outcome depends on the versions of Python, Django and SQLite."""

Lane = dict[str, str]
"""The names and commands of stages that run one after the other."""


def _seeds(seed: int) -> str:
    return f"--randomly-seed={seed} --hypothesis-seed={seed}"


def _pytest(seed: int, python: str = PYTHON) -> str:
    return f"{python} -m pytest --durations=15 {_seeds(seed)}"


def _selection(stage: str, seed: int, markers: str, options: str) -> Lane:
    """Return a stage that runs the tests with these markers, and logs the time of each."""
    report = shlex.quote(str(LOGS / f"{stage}.xml"))
    return {stage: f"{_pytest(seed)} --junitxml={report} -m '({markers}) and not slow' {options}"}


def basic(seed: int) -> list[Lane]:
    """Return the quick stages, which need only Python and make. Long lanes come first."""
    in_process = "not (cluster or needs or extended)"
    smoke = "cluster and smoke and not needs"
    return [
        _selection("in-process", seed, in_process, f"-n {PROCESSORS}"),
        {"check": "make check"},
        _selection("clusters-smoke", seed, smoke, "-n 2 --dist loadfile tests/system"),
        {"django": f"{PYTHON} -m tests.system.django_suite quick"},
    ]


def further(seed: int) -> list[Lane]:
    """Return the stages that take long, or need services, other projects or other versions."""
    clusters = "needs or (cluster and not smoke)"
    extended = "extended and not (cluster or needs)"
    unverified = "backends basic bulk_create get_or_create transactions update"
    return [
        _selection("clusters", seed, clusters, "-n 3 --dist loadfile"),
        _selection("in-process-extended", seed, extended, f"-n {PROCESSORS}"),
        {"hosts": f"{PYTHON} -m tests.system.hosts --brief"},
        _newest_django(seed),
        {
            "sites": f"{PYTHON} -m tests.system.sites brief",
            "django-live": f"{PYTHON} -m tests.system.django_suite --live brief",
            "third-party": f"{PYTHON} -m tests.system.third_party brief",
        },
        {"django-rest": f"{PYTHON} -m tests.system.django_suite rest"},
        {"lowest-versions": f"make test-lowest PYTHON={PYTHON}"},
        {"old-sqlite": f"make test-old-sqlite ARGS='{_seeds(seed)}'"},
        {"celery": f"{PYTHON} -m tests.system.celery_suite brief"},
        {"two-hours": f"{PYTHON} -m tests.system.celery.two_hours --minutes 25 --between-s 4"},
        {"django-unverified": f"{PYTHON} -m tests.system.django_suite --unverified {unverified}"},
    ]


def _newest_django(seed: int) -> Lane:
    """Return stages that rerun the Django- and SQLite-dependent tests on a newer Python."""
    python = f"{NEWER_VENV}/bin/python"
    pytest = _pytest(seed, python)
    labels = "backends bulk_create delete get_or_create schema transactions update"
    paths = " ".join(f"tests/{path}" for path in DEPEND_ON_VERSIONS)
    return {
        "newer-venv": f"make {NEWER_VENV}/.dev VENV={NEWER_VENV} PYTHON=python3.14",
        # django-celery-beat does not allow the newest Django yet.
        "newer-install": f"{python} -m pip install --quiet --upgrade --no-deps django",
        "newer-in-process": f"{pytest} -n {PROCESSORS} -m 'not (cluster or slow)' {paths}",
        "newer-django": f"{python} -m tests.system.django_suite {labels}",
        "newer-django-live": f"{python} -m tests.system.django_suite --live brief",
        "newer-third-party": f"{python} -m tests.system.third_party brief django-simple-history",
        "newer-clusters": f"{pytest} tests/system/cluster/test_everyday.py",
        "newer-init": f"{pytest} tests/system/init -k startproject",
    }
