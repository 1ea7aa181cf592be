"""Application processes import neither the raftnode nor features that their project does not use."""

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
    "cryptography",
    "h11",
    "raftcore",
    "raftdjango.ops.api",
    "raftdjango.formats.archive",
    "raftdjango.hosting.deploy.config",
    "requests",
    "rest_framework",
    "urllib3",
    "uvloop",
}
NEEDED_ONLY_IN_TESTS = {"raftdjango.node"}
ALLOWED_OPS = {"raftdjango.ops", "raftdjango.ops.health", "raftdjango.ops.health.queues"}
"""The admin's task list needs these modules for the queue sizes.

They import no other part of `raftdjango.ops`.
"""
OPTIONAL = {
    "channels",
    "raftdjango.middleware.admission",
    "raftdjango.cache",
    "raftdjango.celery",
    "raftdjango.channels",
    "raftdjango.events",
    "raftdjango.middleware.health",
    "raftdjango.middleware.read_your_writes",
    "raftdjango.routers",
    "raftdjango.shards.keys",
    "raftdjango.storage",
    "raftdjango.web",
}
"""The features that only a setting or an import by the project may load."""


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


def modules_of(cluster, *arguments, settings="settings"):
    # The harness's own processes are forked from a parent that has imported the raftnode.
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.imports.processes", *arguments],
        env=cluster.environment("n1") | {"DJANGO_SETTINGS_MODULE": f"{__package__}.{settings}"},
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
    assert sorted(modules & unneeded) == []
    assert {name for name in modules if name.startswith("raftdjango.ops")} <= ALLOWED_OPS


@pytest.mark.parametrize("process", ["manage check", "manage migrate", "web", "worker"])
def test_application_process_does_not_import_the_raftnode(cluster, process):
    modules = modules_of(cluster, *process.split())
    assert_lean(modules, NEVER_NEEDED | NEEDED_ONLY_IN_TESTS)
    assert process == "manage migrate" or "raftdjango.integration.migration_analysis" not in modules


@pytest.mark.parametrize("process", ["manage check --deploy", "manage migrate", "web"])
def test_bare_installation_imports_no_optional_feature(cluster, process):
    modules = modules_of(cluster, *process.split(), settings="bare_settings")
    assert_lean(modules, NEVER_NEEDED | NEEDED_ONLY_IN_TESTS | OPTIONAL | {"celery"})


def test_worker_with_another_broker_imports_only_the_plugin_that_celery_loads(cluster):
    modules = modules_of(cluster, "bare_worker", settings="bare_settings")
    plugin = {"raftdjango.celery", "raftdjango.celery.broker", "raftdjango.celery.broker.command"}
    assert {name for name in modules if name.startswith("raftdjango.celery")} <= plugin
    assert_lean(modules - plugin, NEVER_NEEDED | NEEDED_ONLY_IN_TESTS | OPTIONAL)


def test_configured_backends_are_imported_before_a_transaction_can_use_them(cluster):
    modules = modules_of(cluster, "setup", settings="backend_settings")
    assert {"raftdjango.cache.failures", "raftdjango.storage.backend"} <= modules


def test_test_run_does_not_import_the_raftnode(cluster):
    modules = modules_of(cluster, "manage", "test", "tests.system.imports.project_tests")
    assert "raftdjango.testing.cluster" in modules
    parts = {name.split(".")[2] for name in modules if name.startswith("raftdjango.node.")}
    assert parts == {"applier", "write_lock"}
    assert_lean(modules, NEVER_NEEDED)


def test_first_transaction_imports_nothing_while_it_holds_the_write_lock(cluster):
    assert modules_of(cluster, "first_commit") == set()


def test_local_command_does_not_import_django_before_it_replaces_the_interpreter(tmp_path):
    (tmp_path / "manage.py").write_text("print('replaced')")
    script = (
        "import sys; sys.modules['django'] = None; from raftdjango.cli.main import main; main()"
    )
    command = [sys.executable, "-c", script, "status"]
    assert subprocess.check_output(command, cwd=tmp_path, timeout=TIMEOUT_S) == b"replaced\n"
