"""A cron job runs on exactly one of three machines, even while a machine is down."""

import json
import os
import shlex
import signal
import subprocess
import sys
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


def test_an_extra_run_reports_its_result_and_survives_a_hang_up(tmp_path):
    gate = tmp_path / "gate"
    script = f"echo begun; until test -e {gate}; do sleep 0.05; done; seq 50000; exit $(cat {gate})"
    job = {"schedule": "0 4 * * *", "command": shlex.join(["sh", "-c", script])}
    with Cluster(tmp_path, 1, COMMIT_TIMEOUT_S=60, DEPLOY={"JOBS": {"bill": job}}) as cluster:
        cluster.start_and_migrate()
        command = [sys.executable, "-m", "django", "raftctl", "jobs", "--run", "bill"]
        with subprocess.Popen(
            command,
            env=cluster.environment("n1"),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        ) as operator:
            try:
                assert operator.stdout.readline() == b"begun\n"
                operator.stdout.close()
                os.killpg(operator.pid, signal.SIGHUP)
            finally:
                (tmp_path / "status").write_text("0")
                (tmp_path / "status").rename(gate)

        gate.write_text("3")
        failed = cluster.manage("n1", "raftctl", "jobs", "--run", "bill")
        assert failed.returncode == 1
        assert "Its exit status was 3" in failed.stderr
        assert failed.stdout.endswith("\n50000\n")
        (listed,) = json.loads(cluster.manage("n1", "raftctl", "jobs", "--json").stdout)["jobs"]
        assert [run["result"] for run in listed["runs"]] == ["failed", "succeeded"]
