"""Without a majority or a raftnode, the project's reads fail and the operator's commands work."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.waits.site import Site

pytestmark = pytest.mark.cluster

READ = "from tests.system.waits.apps import read_all_databases as read; read()"


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A site with several databases that has lost all machines but n1."""
    with Site(tmp_path, COMMIT_TIMEOUT_S=60) as site:
        site.start_and_migrate()
        site.kill("n2", "n3")
        site.settings["COMMIT_TIMEOUT_S"] = 0.2
        yield site


def count_waits(site: Site, *command: str, reads_in_ready: bool = True, status: int = 0) -> int:
    """Run a command on the last machine, check its exit status, and return its number of waits."""
    site.broker.settings["READS_IN_READY"] = reads_in_ready
    site.forget_notes()
    done = site.manage("n1", *command)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr or status
    return len(site.notes("wait"))


def test_a_site_can_be_inspected_and_recovered(site: Site, tmp_path: Path) -> None:
    site.broker.settings["STATIC_ROOT"] = str(tmp_path / "static")
    assert count_waits(site, "shell", "-c", READ, reads_in_ready=False, status=1) == 1
    web = site.worker("n1")
    assert web.call("get_order") == 503
    assert count_waits(site, "raftctl", "status", "--all", "--timeout=60") == 0

    assert site.stop("n1") == 0
    assert web.call("get_order") == 503
    assert count_waits(site, "check") == 0
    assert count_waits(site, "migrate", "--plan") == 1
    assert count_waits(site, "collectstatic", "--no-input") == 0
    (tmp_path / "backups").mkdir()
    assert count_waits(site, "raftctl", "backup", "--all", str(tmp_path / "backups")) == 0
    site.nodes_setting["n1"] = {"n1": site.urls["n1"]}
    assert count_waits(site, "raftctl", "recover", "--yes") == 0

    # The only member needs no proof, and therefore no raftnode.
    site.settings["COMMIT_TIMEOUT_S"] = 60
    site.start("n1")
    site.await_ready("n1")
    assert site.stop("n1") == 0
    assert count_waits(site, "shell", "-c", READ) == 0


def test_a_build_does_not_wait_for_a_raftnode_that_has_never_run(tmp_path: Path) -> None:
    with Site(tmp_path) as site:
        assert count_waits(site, "shell", "-c", READ) == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["verify", "vacuum", "reject", "resync", "remove n3"])
def test_a_repair_that_needs_the_cluster_fails_without_a_wait(site: Site, command: str) -> None:
    arguments = ["raftctl", *command.split()]
    assert count_waits(site, *arguments, reads_in_ready=False, status=1) == 0
