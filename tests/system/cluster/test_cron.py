"""A cron job runs on exactly one of three machines, even while a machine is down."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.harness import Cluster

pytestmark = pytest.mark.cluster


def test_a_job_runs_on_one_machine_while_there_is_a_majority(tmp_path):
    with Cluster(tmp_path, 3, COMMIT_TIMEOUT_S=60) as cluster:
        cluster.start_and_migrate()
        cluster.settle()

        def start(name, job):
            arguments = ["--name", job, "--every", "1d", "--", "sh", "-c", "echo ran; exit 3"]
            done = cluster.manage(name, "raftonce", *arguments)
            return done.returncode, done.stdout, done.stderr

        with ThreadPoolExecutor() as pool:
            results = sorted(pool.map(start, ["n1", "n2", "n3"], ["first"] * 3))
        assert results == [(0, "", ""), (0, "", ""), (3, "ran\n", "")]

        cluster.kill("n1")
        assert [start(name, "second")[:2] for name in ("n2", "n3")] == [(3, "ran\n"), (0, "")]
