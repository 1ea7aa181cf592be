"""`migrate --guarded` stops before it harms a site, and its advice works."""

import re

import pytest

from tests.raftdjango.ops.databases import rows
from tests.support.harness import STEADY, Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

CREATE_GROUP = "from django.contrib.auth.models import Group; Group.objects.create(name='kept')"


@pytest.fixture
def cluster(tmp_path):
    locations = {key: str(tmp_path / key) for key in ("ARCHIVE", "BACKUPS")}
    for key in locations:
        (tmp_path / key).mkdir()
    settings = "tests.support.project.with_migrations"
    with Cluster(tmp_path, 1, django_settings=settings, **locations, **STEADY) as cluster:
        cluster.start()
        yield cluster


def manage(cluster, *arguments, status=0):
    done = cluster.manage("n1", *arguments)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr


def follow_advice(cluster, reason):
    """Check that the command fails without changing the schema, and run what it recommends."""
    schema = rows(cluster.database("n1"), "SELECT sql FROM sqlite_master")
    error = manage(cluster, "migrate", "--guarded", status=1)
    assert reason in error
    assert rows(cluster.database("n1"), "SELECT sql FROM sqlite_master") == schema
    manage(cluster, *re.findall(r"run 'manage\.py ([^']+)'", error)[0].split())
    manage(cluster, "migrate", "--guarded")


def test_breaking_migration_and_lost_disks(cluster, tmp_path):
    manage(cluster, "migrate", "contenttypes", "0001")
    follow_advice(cluster, "contenttypes.0002_remove_content_type_name")
    manage(cluster, "shell", "-c", CREATE_GROUP)
    manage(cluster, "raftctl", "autobackup")
    wait_until(lambda: list(tmp_path.glob("ARCHIVE/**/*.base")), "the first base backup")
    # This waits until the archive has all writes.
    manage(cluster, "raftctl", "backup", str(tmp_path / "copy"), "--as-of=now", "--timeout=60")

    for source in ("restore latest", "--run latest"):
        cluster.stop("n1")
        cluster.lose_disk("n1")
        if source == "--run latest":
            (tmp_path / "ARCHIVE/default").rename(tmp_path / "lost")
        cluster.start()
        cluster.await_level("n1")
        follow_advice(cluster, source)
        assert rows(cluster.database("n1"), "SELECT name FROM auth_group") == [("kept",)]
