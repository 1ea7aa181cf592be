"""Run one case. This is the `SCRIPTS` module of the sweep's application processes."""

from __future__ import annotations

import cProfile
import gc
import hashlib
import io
import json
import pstats
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

from django.apps import apps
from django.db import connection

from benchmarks.sweep.case import load_cases, stopwatch
from tests.support.harness.databases import applied_index
from tests.support.waiting import wait_until

CASES = load_cases()
PROFILE_LINES = 45

gc.freeze()  # Otherwise the collection before each timed block would visit every loaded module.


def run(name: str, size: int, replicas: list[str], profiles: bool) -> dict[str, Any]:
    """Run a case, and return its duration and result. `replicas` are the other nodes' databases."""
    _empty_tables()
    profile = cProfile.Profile() if profiles else None
    stopwatch.durations_s = []
    stopwatch.around = partial(_undisturbed, replicas, profile)
    with redirect_stdout(sys.stderr):  # The standard output carries the answer.
        result = json.dumps(CASES[name].function(size), sort_keys=True, default=str)
    assert stopwatch.durations_s, f"The case {name} does not call timed()."
    assert result != "null", f"The case {name} returns no result."
    return {
        "seconds": sum(stopwatch.durations_s),
        "result": f"{result[:300]} (digest {hashlib.sha256(result.encode()).hexdigest()[:16]})",
        "profile": _format(profile) if profile else "",
    }


def _empty_tables() -> None:
    # Delete referring rows first: those of the many-to-many tables, then of the later models.
    models = list(apps.get_app_config("sweep").get_models(include_auto_created=True))
    models.sort(key=lambda model: bool(model._meta.auto_created))
    tables = [model._meta.db_table for model in reversed(models) if model.objects.exists()]
    sql = 'TRUNCATE "{}" CASCADE' if connection.vendor == "postgresql" else 'DELETE FROM "{}"'
    with connection.cursor() as cursor:
        for table in tables:
            cursor.execute(sql.format(table), ())


@contextmanager
def _undisturbed(replicas: list[str], profile: cProfile.Profile | None) -> Iterator[None]:
    """Wait for the work that the preparation has left behind, so that it is not timed."""
    wait_until(
        lambda: len({applied_index(Path(file)) for file in replicas}) <= 1,
        "the other nodes to apply the same entries",
    )
    gc.collect()
    with profile or nullcontext():
        yield


def _format(profile: cProfile.Profile) -> str:
    text = io.StringIO()
    statistics = pstats.Stats(profile, stream=text)
    statistics.sort_stats("cumulative").print_stats(PROFILE_LINES)
    statistics.sort_stats("tottime").print_stats(PROFILE_LINES // 2)
    return text.getvalue()
