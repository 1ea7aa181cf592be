"""Application processes import neither the raftnode nor the libraries that only it needs."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.harness import ROOT, Cluster
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.cluster

NEVER_NEEDED = {
    "aiohappyeyeballs",
    "h11",
    "raftcore",
    "raftdjango.api",
    "raftdjango.archive",
    "raftdjango.hosting.deploy.config",
    "raftdjango.node",
    "requests",
    "rest_framework",
    "urllib3",
    "uvloop",
}
NEEDED_ONLY_IN_TESTS = {"raftdjango.applier", "raftdjango.write_lock"}
ALLOWED_OPS = {"raftdjango.ops", "raftdjango.ops.health", "raftdjango.ops.health.queues"}
"""The admin's task list needs these modules for the queue sizes.

They import no other part of `raftdjango.ops`.
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(
        tmp_path_factory.mktemp("imports"),
        size=1,
        django_settings="tests.system.imports.settings",
        ARCHIVE=str(tmp_path_factory.mktemp("archive")),
    ) as cluster:
        cluster.start_and_migrate()
        yield cluster


def modules_of(cluster, *arguments):
    # The harness's own processes are forked from a parent that has imported the raftnode.
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.imports.processes", *arguments],
        env=cluster.environment("n1"),
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return set(json.loads(done.stdout.splitlines()[-1]))


def assert_lean(modules, unneeded):
    assert "raftdjango.backends.sqlite3.base" in modules
    assert not modules & unneeded
    assert {name for name in modules if name.startswith("raftdjango.ops")} <= ALLOWED_OPS


@pytest.mark.parametrize("process", ["manage check", "manage migrate", "web", "worker"])
def test_application_process_does_not_import_the_raftnode(cluster, process):
    assert_lean(modules_of(cluster, *process.split()), NEVER_NEEDED | NEEDED_ONLY_IN_TESTS)


def test_test_run_does_not_import_the_raftnode(cluster):
    modules = modules_of(cluster, "manage", "test", "tests.system.imports.project_tests")
    assert "raftdjango.testing.cluster" in modules
    assert_lean(modules, NEVER_NEEDED)


def test_first_transaction_imports_nothing_while_it_holds_the_write_lock(cluster):
    assert modules_of(cluster, "first_commit") == set()
