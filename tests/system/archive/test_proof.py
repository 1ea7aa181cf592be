"""A short form of `make archive`: files restored from real S3 match earlier database states."""

from __future__ import annotations

import random

import pytest

from tests.system.archive.proof import prove

pytestmark = [pytest.mark.cluster, pytest.mark.needs("weed")]


def test_point_in_time_backups_match_the_database_at_that_time(tmp_path):
    report = prove(
        tmp_path,
        workloads=("bank", "unique", "parents"),
        faults=("kill-writer", "change-schema", "restore"),
        seconds=0,
        moments=10,
        seed=random.randrange(1_000_000),
    )
    assert report[-1].startswith("10 of ")
