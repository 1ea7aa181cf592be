"""`raftdjango restore` and `raftdjango import`, over SSH and with real raftnodes."""

import re
import shlex
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from raftdjango.formats.archive import open_archive
from raftdjango.hosting.over_ssh import import_files, restore_steps
from raftdjango.hosting.over_ssh.operating import SiteServices
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh import machines
from tests.support.harness import ROOT, Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.needs("ssh")]

IMPORTS = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from tests.system.manual.invoices.models import Invoice, Task
"""
FILL = """
default_storage.save("unrelated", ContentFile(b"x"))
Invoice.objects.create(file=ContentFile(b"paid", "old"))
Task.objects.create(task="mail", task_id="1")
"""
CHANGE = """
default_storage.delete("old")
default_storage.delete("unrelated")
Invoice.objects.all().delete()
Invoice.objects.create(file=ContentFile(b"due", "new"))
"""
FILLED = (["old"], ["old", "unrelated"])
CHANGED = (["new"], ["new"])
FULL_DISK = """
from raftdjango.ops.restore import undo
undo.describe_restore_shortage = lambda _, path, *a, **k: "Full." if "files" in path.name else None
"""
FAILING_COMMIT = """
from raftdjango.ops.restore.pending import OperationAborted, PendingRestore
def commit(self, digest, commit=PendingRestore.commit):
    if self._alias == "default":
        raise OperationAborted("No leader.")
    return commit(self, digest)
PendingRestore.commit = commit
"""
UNCERTAIN_COMMIT = """
from raftdjango.exceptions import CommitUncertain
from raftdjango.ops.local_node import node_client
client = node_client("default")
def propose(*args, propose=client.propose, **options):
    propose(*args, **options)
    raise CommitUncertain("No response.")
client.propose = propose
"""
VISITORS = f"""{IMPORTS}
from raftdjango.ops.restore.pending import PendingRestore
def commit(self, digest, commit=PendingRestore.commit):
    index = commit(self, digest)
    Invoice.objects.create(file=ContentFile(b"x", "after-" + self._alias))
    return index
PendingRestore.commit = commit
"""
DELETING_VISITOR = f"""{IMPORTS}
from raftdjango.ops.restore.pending import PendingRestore
def commit(self, digest, commit=PendingRestore.commit):
    if self._alias == "default":
        Invoice.objects.all().delete()
        default_storage.delete("old")
    return commit(self, digest)
PendingRestore.commit = commit
"""
LONG_IDLE_PERIODS = """
from raftdjango.ops.restore import site_sources
site_sources.IDLE_MAX_MS = 0
"""


class Site:
    def __init__(self, cluster, hosts):
        self.cluster = cluster
        self.hosts = hosts
        for host in hosts:
            path = host.server.environment["PATH"]
            host.server.environment |= cluster.environment(host.root.name) | {"PATH": path}
        self.inject("")

    def inject(self, fault):
        code = f"import django.core.management as m, django\ndjango.setup()\n{fault}"
        words = ["-c", code + "m.execute_from_command_line()"] if fault else ["-m", "django"]
        for host in self.hosts:
            host.on_manage(f'cd "{ROOT}"; exec {shlex.join([sys.executable, *words])} "$@"')

    def python(self, script):
        result = self.cluster.manage("n1", "shell", "-c", IMPORTS + script)
        assert result.returncode == 0, result.stderr

    def column(self, sql, file=None):
        self.cluster.settle()
        path = self.cluster.database(self.hosts[-1].root.name)
        uri = f"{path.with_name(file or path.name).as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True)) as database:
            return sorted(value for (value,) in database.execute(sql))

    def contents(self):
        rows = self.column("SELECT file FROM invoices_invoice")
        return rows, self.column("SELECT name FROM raft_file", "files.sqlite3")

    def archived_index(self, alias):
        self.cluster.settle()

        def restorable_index():
            # The first base backup adds an entry, and no earlier index ever becomes restorable.
            index = self.cluster.await_status("n1", alias)["applied_index"]
            timelines = open_archive(alias, self.cluster.settings["ARCHIVE"]).timelines()
            if any(item.bases_for(index) and item.end.last >= index for item in timelines):
                return index
            return None

        return wait_until(restorable_index, "the archive")


@pytest.fixture
def start_site(tmp_path_factory, monkeypatch):
    @contextmanager
    def start(size=1, *, is_empty=False, **locations):
        directory = tmp_path_factory.mktemp("site")
        settings = {name: str(path) for name, path in locations.items()}
        cluster = Cluster(directory / "c", size, COMMIT_TIMEOUT_S=60, **settings)
        cluster.django_settings = "tests.system.manual.invoices.settings"
        cluster.files += ["cache.sqlite3", "files.sqlite3"]
        with cluster, monkeypatch.context() as patch, ExitStack() as cleanup:
            site = Site(cluster, machines.start_hosts(directory, patch, cleanup, count=size))
            if not is_empty:
                cluster.start_and_migrate()
                site.python(FILL)
            yield site

    return start


def confirmed(*words, status=0):
    result = raftdjango(*words, "--yes")
    output = result.stdout + result.stderr
    assert result.status == status, output
    return output


def undo(output, *options):
    (command,) = re.findall(r"^    raftdjango (restore .*)", output, re.MULTILINE)
    confirmed(*shlex.split(command), *options)


def test_rows_and_then_the_site_are_restored_from_the_archive(start_site, tmp_path):
    with start_site(ARCHIVE=tmp_path) as site:
        site.archived_index("files")
        # The index selects a time for the uploads, which must be after their first base backup.
        site.python("Task.objects.create(task='other', task_id='2').delete()")
        index = site.archived_index("default")
        site.python(CHANGE + "Task.objects.all().delete()")

        confirmed("restore", index, "--missing-rows", "invoices.Invoice")
        assert site.contents() == (["new", "old"], ["new", "old"])
        assert site.hosts[0].actions() == []

        output = confirmed("restore", index, "--hold-tasks")
        assert site.contents() == FILLED
        assert site.column("SELECT error != '' FROM raft_outbox") == [1]

        undo(output)
        assert site.contents() == (["new", "old"], ["new", "old"])


def test_raftctl_never_silently_leaves_a_row_without_its_file(start_site, tmp_path, capfd):
    command = ["manage", "raftctl", "restore", "--all", "--run=latest"]
    with start_site(BACKUPS=tmp_path) as site:
        site.cluster.raftctl("n1", "autobackup")
        site.inject(DELETING_VISITOR)
        confirmed(*command, status=1)
        assert re.search(r"\(1 in total\).*\n  \* old\n", capfd.readouterr().out)

        site.inject(VISITORS)
        confirmed(*command)
        rows, files = site.contents()
        assert {"old", "after-default"} <= set(rows) <= set(files)


@pytest.mark.slow
def test_a_site_with_a_replica_never_silently_loses_a_file(start_site, tmp_path):
    with start_site(BACKUPS=tmp_path) as site:
        site.cluster.raftctl("n1", "autobackup")
        site.cluster.add_replica("r1", "n1")
        site.cluster.await_ready("r1")
        wait_until(lambda: site.cluster.await_status("n1")["replicas"]["count"], "the replica")
        site.inject(DELETING_VISITOR)
        output = confirmed("restore", "--run=latest", status=1)
        assert re.search(r"(?s)cannot stop the site on the replicas.*\* old\n", output)
        assert not site.hosts[0].markers()

        site.inject("")
        confirmed("restore", "--run=latest")
        assert site.contents() == FILLED


@pytest.mark.slow
def test_the_undo_command_covers_a_commit_that_was_uncertain(start_site, tmp_path):
    with start_site(ARCHIVE=tmp_path) as site:
        site.archived_index("files")
        index = site.archived_index("default")
        site.python(CHANGE)
        site.inject(UNCERTAIN_COMMIT)
        output = confirmed("restore", index, status=1)
        assert site.contents() == FILLED
        site.inject("")
        undo(output)
        assert site.contents() == CHANGED


@pytest.mark.slow
def test_the_index_of_an_idle_database_does_not_roll_back_other_rows(start_site, tmp_path):
    with start_site(ARCHIVE=tmp_path) as site:
        index = site.archived_index("files")
        site.archived_index("default")
        site.python(CHANGE)
        site.archived_index("files")
        site.inject(LONG_IDLE_PERIODS)
        output = confirmed("restore", "--as-of", index, "--database=files", "--all", status=1)
        confirmed("restore", re.search(r'to "(.*)", so that index', output)[1])
        assert site.contents() == FILLED


@pytest.mark.slow
def test_yes_decides_neither_about_tasks_nor_about_undo_points(start_site, tmp_path, monkeypatch):
    with start_site(BACKUPS=tmp_path) as site:
        site.cluster.raftctl("n1", "autobackup")
        site.python(CHANGE)
        undo(confirmed("restore", "--run=latest", "--missing-rows", "invoices.Invoice"))
        with monkeypatch.context() as patch:
            finish_task = "Task.objects.all().delete()"
            patch.setattr(SiteServices, "pause_workers", lambda _: site.python(finish_task))
            output = confirmed("restore", "--run=latest", status=1)
        assert re.search(r"(?s)run since the preview: 1.*--hold-tasks.*--run-tasks", output)
        assert "nothing was changed" in confirmed("restore", "--run=latest", "--dry-run")

        site.inject(FULL_DISK)
        assert "--allow-no-undo" in confirmed("restore", "--run=latest", "--run-tasks", status=1)
        assert site.contents() == CHANGED
        output = confirmed("restore", "--run=latest", "--run-tasks", "--allow-no-undo")
        assert "does not cover files" in output
        assert site.contents() == FILLED
        assert site.column("SELECT error FROM raft_outbox") == [""]


@pytest.mark.slow
def test_a_half_imported_site_gets_its_workers_back_by_an_undo(start_site, tmp_path, monkeypatch):
    for name in ("backed_up_aliases", "replicated_aliases"):
        monkeypatch.setattr(import_files, name, lambda: ["default", "files"])
    with start_site(2) as site:
        site.cluster.raftctl("n1", "backup", str(tmp_path), "--all")
        site.python(CHANGE)
        site.inject(FAILING_COMMIT)
        output = confirmed("import", tmp_path, "--replace", status=1)
        assert site.contents() == (["new"], ["old", "unrelated"])
        for host in site.hosts:
            assert host.actions()[-2:] == ["stop celery", "stop web"]
            host.write("states/shop-celery.service", "inactive")
        undo(output)
        assert site.contents() == CHANGED
        assert all("start celery" in host.actions() for host in site.hosts)


@pytest.mark.slow
def test_a_lost_site_is_restored_on_an_empty_machine(start_site, tmp_path, monkeypatch):
    with start_site(ARCHIVE=tmp_path) as lost:
        lost.archived_index("files")
        lost.archived_index("default")

    def deploy(request, dialog, **options):
        if request.raftnodes_only:
            site.cluster.start()
        else:
            started_with.append(site.contents())

    started_with = []
    monkeypatch.setattr(restore_steps, "deploy", deploy)
    with start_site(ARCHIVE=tmp_path, is_empty=True) as site:
        unit = site.hosts[0].root / "units/shop-web.service"
        unit.unlink()
        confirmed("restore", "latest", "--hold-tasks")
        assert started_with == [FILLED]

        # The archive now has two timelines for each database.
        unit.write_text("\n[Install]")
        site.python("Task.objects.all().delete()")
        index = site.archived_index("default")
        site.python(CHANGE)
        output = confirmed("restore", index, "--missing-rows", "invoices.Invoice")
        assert site.contents() == (["new", "old"], ["new", "old"])
        undo(output)
        assert site.contents() == CHANGED
