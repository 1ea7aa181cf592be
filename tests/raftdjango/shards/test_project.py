"""Runs the tests of a project with shards, which need settings of their own."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness import Cluster

pytestmark = pytest.mark.extended


def test_tests_of_a_sharded_project_pass(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, django_settings="tests.raftdjango.shards.site.settings") as machine:
        (tmp_path / "n1" / "count").write_text("2")
        done = machine.manage(
            "n1", "test", "tests.raftdjango.shards.site.project_tests", timeout_s=300
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 21 tests" in done.stderr


def test_standard_django_features_work_with_shards(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, django_settings="tests.raftdjango.shards.store.settings") as machine:
        done = machine.manage(
            "n1", "test", "tests.raftdjango.shards.store.project_tests", timeout_s=300
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 23 tests" in done.stderr
