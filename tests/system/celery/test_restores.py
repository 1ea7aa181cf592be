"""Tests of the queued tasks in a backup.

The backup first initializes a new cluster, and is then restored into that cluster again.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness import STEADY
from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster


def one_machine(directory: Path) -> Machines:
    directory.mkdir()
    return Machines(directory, Itself(), size=1, COMMIT_TIMEOUT_S=600, **STEADY)


def test_restored_tasks_run_or_are_held_as_the_operator_chooses(tmp_path: Path) -> None:
    backups = str(tmp_path / "backups")
    with one_machine(tmp_path / "lost") as site:
        site.start_and_migrate()
        # Advance the log, so that the next tasks depend on indexes that the new cluster never
        # reaches.
        for _ in range(40):
            site.call("n1", "delay", "tick", ["mail"], {})
            site.call("n1", "delete_queued")
        for _ in range(3):
            site.call("n1", "delay", "tick", ["mail"], {})
        site.raftctl("n1", "backup", backups, "--all")
    with one_machine(tmp_path / "new") as site:
        undecided = site.manage("n1", "raftctl", "restore", backups, "--all", "--yes")
        assert "--hold-tasks" in undecided.stderr
        said = site.raftctl("n1", "restore", backups, "--all", "--yes", "--run-tasks")
        assert "may have already run: 3" in said
        site.start()
        site.run("worker", options=("--pool=solo",))
        wait_until(lambda: len(site.runs("mail")) == 3, "the restored tasks")
        wait_until(lambda: not site.call("n1", "queued"), "an empty queue")

        site.call("n1", "delay", "tick", ["reminder"], {"countdown": 86400})
        said = site.raftctl("n1", "restore", backups, "--all", "--yes", "--hold-tasks")
        assert "will be held back: 3" in said
        assert "queued later and will be lost: 1" in said
        site.call("n1", "delay", "tick", ["later"], {})
        wait_until(lambda: len(site.call("n1", "queued")) == 3, "a later task to end")
        assert [state for state, _ in site.call("n1", "queued")] == ["dead-lettered"] * 3
        assert (len(site.runs("mail")), len(site.runs("later"))) == (3, 1)
