"""A project with a `replica` alias and a router, after `init` or with the bare setup."""

import subprocess
import sys

import pytest

from tests.raftdjango.init.replica_project import ADD_NOTE, CREATE_TABLES, add_router
from tests.support.harness.forked_python import run_python_text
from tests.support.postgresql import running_postgresql

pytestmark = pytest.mark.extended

BARE_SETUP = """\
INSTALLED_APPS += ["raftdjango"]
DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
"""
READ_ONLY_URI = """\
DATABASES["replica"] = {
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": "file:db.sqlite3?mode=ro",
    "OPTIONS": {"init_command": "PRAGMA query_only = ON", "transaction_mode": "IMMEDIATE"},
}
"""
USE_THE_ALIAS = """\
import os, sqlite3
from pathlib import Path
from unittest import mock
import pytest
from django.db import connections, transaction
from django.test import Client
from raftdjango import conf, consistency
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.exceptions import NotReplicable
from tests.support.waiting import wait_until
from tests.system.init.checkout import stop_raftnode

replica = connections["replica"]
notes = Note.objects.using("replica")
assert conf.replicated_aliases() == ["default"]
Note.objects.create()
assert Note.objects.count() == len(list(notes.iterator())) == 1

for write in [
    notes.create,
    lambda: notes.update(text="changed"),
    lambda: notes.all().delete(),
    lambda: notes.bulk_create([Note(), Note()]),
    lambda: replica.cursor().execute("DROP TABLE mysite_note"),
    transaction.atomic("replica")(lambda: list(notes.select_for_update())),
    transaction.atomic("replica")(lambda: list(notes.select_for_update(skip_locked=True))),
]:
    with pytest.raises(NotReplicable, match="'replica' is a read-only alias of 'default'"):
        write()

# A transaction keeps its snapshot without blocking writers.
with transaction.atomic("replica"):
    assert notes.count() == 1
    assert not replica.replication.has_write_lock
    Note.objects.create()
    assert notes.count() == 1

def count_refreshes(read):
    original = SocketClient.refresh
    with mock.patch.object(SocketClient, "refresh", autospec=True, side_effect=original) as refresh:
        read()
    return refresh.call_count

assert count_refreshes(notes.count) == 0
for using in (None, "default", "replica"):
    assert count_refreshes(consistency.linearizable(using)(notes.count)) == 1
with consistency.at_least(consistency.last_write("replica"), "replica"):
    assert notes.count() == 2

def write_then_read():
    with transaction.atomic():
        Note.objects.update(text="locked")
        notes.count()

def get(view):
    with mock.patch("mysite.urls.view", view):
        assert Client().get("/").status_code == 200

# A request waits once for both aliases. It never waits on a cluster's only member.
with (
    mock.patch("raftdjango.backends.sqlite3.read_waits.ReadWaiter._is_exempt", return_value=False),
    mock.patch("raftdjango.backends.node_client.early_proofs.EarlyProofs._ask"),
    mock.patch("raftdjango.backends.node_client.work.wait_again"),
    mock.patch("raftdjango.backends.node_client.work.before_statement"),  # A busy machine can block the view.
):
    for view, expected in [
        (notes.count, 1),
        (transaction.atomic("replica")(notes.count), 1),
        (lambda: list(notes.iterator()), 1),
        (lambda: notes.count() + Note.objects.using("default").count(), 1),
        (write_then_read, 1),
    ]:
        assert count_refreshes(lambda: get(view)) == expected, view

# The other alias's write must not block the applier for which the read waits.
with transaction.atomic():
    Note.objects.create()
    with consistency.linearizable():
        assert notes.count() == 2
    assert not connections["default"].connection.in_transaction
assert notes.count() == 3

# Replace the file, as healing does.
stop_raftnode(Path.cwd())
source, copy = sqlite3.connect("db.sqlite3"), sqlite3.connect("copy")
source.backup(copy)
copy.execute("DELETE FROM mysite_note")
copy.commit()
copy.close()
for suffix in ("-wal", "-shm"):
    os.unlink("db.sqlite3" + suffix)
os.replace("copy", "db.sqlite3")
wait_until(lambda: notes.count() == 0, "the alias to read the new file")
"""
PROJECT_TESTS = """\
from django.db import connections, transaction
from django.test import TestCase, TransactionTestCase
from raftdjango.consistency import linearizable
from raftdjango.exceptions import NotReplicable
from mysite.models import Note

class Reads:
    databases = {"default", "replica"}

    def test_reads(self):
        self.assertEqual(Note.objects.count(), 0)
        with transaction.atomic("replica"):
            Note.objects.create()
            transaction.set_rollback(True, "replica")
        with linearizable(), self.assertNumQueries(1, using="replica"):
            self.assertEqual(len(list(Note.objects.iterator())), 1)
        self.assertEqual(self.client.get("/").content, b"1")

    def test_query_only_does_not_affect_the_other_alias(self):
        connections["replica"].cursor().execute("PRAGMA query_only = ON")
        Note.objects.create()
        self.assertEqual(connections["replica"].cursor().execute("PRAGMA query_only").fetchone(), (1,))

    def test_writes(self):
        notes = Note.objects.using("replica")
        with self.assertRaises(NotReplicable), transaction.atomic("replica"):
            notes.create()
        with self.assertRaises(NotReplicable), transaction.atomic("replica"):
            list(notes.select_for_update())

class InTransaction(Reads, TestCase):
    pass

class WithCommits(Reads, TransactionTestCase):
    pass
"""


def manage(site, *arguments):
    result = run_python_text(["manage.py", *arguments], cwd=site.root)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def test_alias_reads_like_its_database_and_never_writes(site):
    add_router(site)
    site.add_settings(BARE_SETUP, READ_ONLY_URI)
    site.shell(CREATE_TABLES)
    assert "read-only alias of 'default'" in manage(site, "migrate", "--database=replica")
    assert "no issues" in manage(site, "check")
    site.append("scenario.py", "from mysite.models import Note", USE_THE_ALIAS)
    site.shell("import scenario")
    assert not (site.root / "raft/replica").exists()


@pytest.mark.parametrize(
    "command",
    [
        ["manage.py", "test"],
        pytest.param(["manage.py", "test", "--parallel=2"], marks=pytest.mark.slow),
        pytest.param(
            ["-m", "pytest", "--ds=mysite.settings", "mysite/tests.py"], marks=pytest.mark.slow
        ),
    ],
    ids=["django", "parallel", "pytest"],
)
def test_alias_is_a_mirror_in_the_tests_of_a_project(site, command):
    add_router(site)
    site.add_settings(BARE_SETUP, 'DATABASES["replica"] = DATABASES["default"]')
    site.append("mysite/tests.py", PROJECT_TESTS)
    result = subprocess.run([sys.executable, *command], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert not (site.root / "db.sqlite3").exists()


def test_router_reveals_an_alias_that_does_not_follow(site):
    add_router(site)
    site.append("mysite/models.py", 'Router.db_for_read = lambda *args, **hints: "second"')
    site.add_settings(
        BARE_SETUP,
        'DATABASES["second"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "old"}',
        'DATABASES["typo"] = {"FOLLOWS": "defualt"}',
    )
    result = run_python_text(["manage.py", "check"], cwd=site.root)
    assert result.returncode == 1
    output = result.stderr
    assert "W038) DATABASES['second'] may be another alias" in output
    assert "W039) DATABASES['typo'] cannot follow 'defualt'" in output

    advice = 'DATABASES["second"]["FOLLOWS"] = "default"'
    assert advice in output
    site.add_settings(advice, 'DATABASES["typo"]["FOLLOWS"] = "default"')
    assert "no issues" in manage(site, "check")


def test_plan_names_the_aliases(site):
    site.add_settings(READ_ONLY_URI, 'DATABASES["standby"] = DATABASES["default"] | {"NAME": "b"}')
    plan = site.plan()
    assert "The alias 'replica' is the same database as 'default'" in plan
    assert 'DATABASES["standby"]["FOLLOWS"] = None' in plan
    assert "is not replicated" not in plan


@pytest.mark.slow
@pytest.mark.needs("initdb")
def test_reads_leave_postgresql_with_the_writes(site):
    add_router(site)
    with running_postgresql() as port:
        server = {"HOST": "127.0.0.1", "PORT": port, "USER": "site", "NAME": "postgres"}
        server["ENGINE"] = "django.db.backends.postgresql"
        site.add_settings(f"DATABASES = {dict.fromkeys(['default', 'replica'], server)}")
        site.shell(CREATE_TABLES)
        assert site.shell(ADD_NOTE) == "1"
        site.init("--yes")
        assert site.shell(ADD_NOTE) == "2"
    assert site.shell(ADD_NOTE) == "3"
