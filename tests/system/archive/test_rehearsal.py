"""The backup timer's rehearsal reports a faulty archive to all members, and its advice works."""

import pytest

from raftdjango.formats.archive import open_archive
from raftdjango.node.status.site_checks import reported_problems
from tests.support.advice import await_health
from tests.support.harness import STEADY, Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_corrupt_base_backup_degrades_the_site_but_does_not_fail_the_backup(tmp_path_factory):
    archive = tmp_path_factory.mktemp("archive")
    settings = {"ARCHIVE": str(archive), "BACKUPS": str(tmp_path_factory.mktemp("backups"))}

    def bases():
        timelines = open_archive("default", archive).timelines()
        return [base for timeline in timelines for base in timeline.bases]

    with Cluster(tmp_path_factory.mktemp("site"), 2, **settings, **STEADY) as cluster:
        cluster.start_and_migrate()
        corrupt_bases = wait_until(bases, "a base backup")
        for base in corrupt_bases:
            (archive / base.name).write_bytes(b"corrupt")

        assert "Saved and verified" in cluster.raftctl("n1", "autobackup")

        (problem,) = wait_until(lambda: reported_problems([cluster.await_status("n2")]), "a report")
        assert "is corrupt" in problem.text
        assert "autobackup --rehearse" in problem.next_step
        await_health(lambda: cluster.await_status("n2"))
        assert "Degraded: The restore rehearsal" in cluster.raftctl("n2", "status", "--check")

        # A restart saves waiting for the archive's next maintenance.
        cluster.stop("n1")
        cluster.stop("n2")
        cluster.start("n1", "n2")
        wait_until(lambda: bases()[-1] not in corrupt_bases, "a new base backup")
        assert "succeeded" in cluster.raftctl("n2", "autobackup", "--rehearse")
        wait_until(lambda: not reported_problems([cluster.await_status("n1")]), "the recovery")
