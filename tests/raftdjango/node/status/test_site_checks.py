"""Every member knows the results of each machine's checks, for as long as they are current."""

import os

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status import site_checks
from tests.support.node.nodes import GROUP
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

FAILED_JOB = {"job:bill": [Problem.create(ProblemKind.FAILED_JOB, "It failed.")]}
STOPPED_SERVER = {"web:n2": [Problem.create(ProblemKind.WEB_SERVER, machine="n2")]}


def record(cluster, name, results):
    directory = cluster.settings(name).group_dir(GROUP)
    site_checks.write_record(directory, results)
    now = site_checks.wall_time()  # The file system does not use the simulated clock.
    os.utime(directory / layout.CHECKS, (now, now))


def await_codes(cluster, *expected):
    def codes():
        return sorted(item.code for item in site_checks.reported_problems([cluster.status("n1")]))

    wait_until(lambda: codes() == list(expected), f"the problems {expected}")


def test_results_spread_without_the_log_and_vanish_with_their_machine(cluster):
    cluster.pass_time(10)
    before = cluster.status("n1")
    record(cluster, "n3", FAILED_JOB)
    record(cluster, "n2", FAILED_JOB | STOPPED_SERVER)
    await_codes(cluster, "failed_job", "web_server")
    for key in ("health", "last_index"):
        assert cluster.status("n1")[key] == before[key]
    cluster.kill("n2")
    await_codes(cluster, "failed_job")


def test_old_results_are_replaced_by_a_problem_until_the_file_is_deleted(cluster, monkeypatch):
    monkeypatch.setattr(site_checks, "STALE_AFTER_S", 5)
    record(cluster, "n2", STOPPED_SERVER)
    await_codes(cluster, "web_server")
    await_codes(cluster, "stale_checks")
    (path,) = cluster.data_dir("n2").glob("*/checks.json")
    path.unlink()
    await_codes(cluster)


def test_old_or_corrupt_results_are_ignored_after_a_reboot(tmp_path):
    site_checks.write_record(tmp_path, STOPPED_SERVER)
    os.utime(tmp_path / layout.CHECKS, (0, 0))
    assert site_checks.RecordReader(tmp_path).read() == b""
    assert site_checks.parse_record(bytes(40)) is None


@pytest.mark.parametrize(
    "encoded", [b"[1]", b'{"problems": []}', b'{"stale": false, "problems": [{"check": "web:"}]}']
)
def test_record_with_another_structure_is_ignored(encoded):
    assert site_checks.parse_record(encoded) is None
