"""The stages of `make test` and `make test-all`, which `runner.py` runs."""

from __future__ import annotations

import os
import shlex
import sys

from tests import LOGS

PROCESSORS = os.cpu_count() or 1
PYTHON = shlex.quote(sys.executable)

Lane = dict[str, str]
"""The names and commands of stages that run one after the other."""


def _seeds(seed: int) -> str:
    return f"--randomly-seed={seed} --hypothesis-seed={seed}"


def _selection(stage: str, seed: int, markers: str, options: str) -> Lane:
    """Return a stage that runs the tests with these markers, and logs each test's duration."""
    report = shlex.quote(str(LOGS / f"{stage}.xml"))
    pytest = f"{PYTHON} -m pytest --durations=15 {_seeds(seed)}"
    return {stage: f"{pytest} --junitxml={report} -m '({markers}) and not slow' {options}"}


def basic(seed: int) -> list[Lane]:
    """Return the quick stages, which need only Python and make. Long lanes come first."""
    in_process = "(smoke or not extended) and not (cluster or needs)"
    smoke = "cluster and smoke and not needs"
    return [
        _selection("in-process", seed, in_process, f"-n {PROCESSORS}"),
        {"check": "make check"},
        _selection("clusters-smoke", seed, smoke, "-n 2 --dist loadfile tests/system"),
        {"django": f"{PYTHON} -m tests.system.django_suite quick"},
    ]


def further(seed: int) -> list[Lane]:
    """Return the stages that are slow, or need services, other projects or other versions."""
    clusters = "needs or (cluster and not smoke)"
    extended = "extended and not (smoke or cluster or needs)"
    unverified = "backends basic bulk_create get_or_create transactions update"
    return [
        _selection("clusters", seed, clusters, "-n 3 --dist loadfile"),
        _selection("in-process-extended", seed, extended, f"-n {PROCESSORS}"),
        {"hosts": f"{PYTHON} -m tests.system.hosts --brief"},
        {"newest-versions": f"make test-newest ARGS='{_seeds(seed)}'"},
        # These stages spend much time waiting. They share a lane, so that they never run together
        # and leave the processors idle.
        {
            "celery": f"{PYTHON} -m tests.system.celery_suite brief",
            "two-hours": f"{PYTHON} -m tests.system.celery.two_hours --minutes 25 --between-s 4",
        },
        {
            "sites": f"{PYTHON} -m tests.system.sites brief",
            "django-live": f"{PYTHON} -m tests.system.django_suite --live brief",
            "third-party": f"{PYTHON} -m tests.system.third_party brief",
        },
        {"django-rest": f"{PYTHON} -m tests.system.django_suite rest"},
        {"lowest-versions": f"make test-lowest ARGS=--hypothesis-seed={seed}"},
        {"old-sqlite": f"make test-old-sqlite ARGS='{_seeds(seed)}'"},
        {"django-unverified": f"{PYTHON} -m tests.system.django_suite --unverified {unverified}"},
    ]
