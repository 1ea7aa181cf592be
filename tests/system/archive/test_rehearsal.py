"""The backup timer's rehearsal reports a faulty archive to all members, and its advice works."""

import pytest

from raftdjango.archive import open_archive
from raftdjango.node.problems import ProblemKind
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.harness import STEADY, Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@carries_out(ProblemKind.FAILED_REHEARSAL)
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

        advice = await_problem(ProblemKind.FAILED_REHEARSAL, lambda: cluster.await_status("n2"))
        assert "is corrupt" in advice
        assert "autobackup --rehearse" in advice
        wait_until(lambda: len(cluster.await_status("n2")["health"]["problems"]) == 1, "a sync")
        assert "Degraded: The restore rehearsal" in cluster.raftctl("n2", "status", "--check")

        # A restart saves waiting for the archive's next maintenance.
        cluster.stop("n1")
        cluster.stop("n2")
        cluster.start("n1", "n2")
        wait_until(lambda: bases()[-1] not in corrupt_bases, "a new base backup")
        assert "succeeded" in cluster.raftctl("n2", "autobackup", "--rehearse")
        await_health(lambda: cluster.await_status("n1"), lambda: cluster.await_status("n2"))
