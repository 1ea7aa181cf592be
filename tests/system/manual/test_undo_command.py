"""From the developer's computer, `undo` takes back a deletion with its uploads, and an update."""

import json
import re
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from raftdjango.formats.archive import open_archive
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import start_hosts
from tests.support.harness import ROOT, Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.needs("ssh")]

PRELUDE = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from tests.system.manual.albums.models import Album, Photo
albums = Album.objects.using({alias!r})
photos = Photo.objects.using({alias!r})
names = ["after", "before", "cleared", "late"]
"""
PREPARE = """
from raftdjango.storage import tables
tables.UNUSED_RETENTION_S = 0  # The contents must come from the archive.
album = albums.create(title="holiday")
albums.create(title="unwanted")
default_storage.save("unrelated", ContentFile(b"x"))
after, *_ = [photos.create(album=album, file=n, preview=n) for n in names]
for name in names:
    after.preview.storage.save(name, ContentFile(name.upper()))
    default_storage.save(name, ContentFile(name))
default_storage.delete("unrelated")
"""
DELETE = """
before = photos.get(file="before")
before.file.delete(save=False)
before.preview.delete(save=False)
photos.get(file="cleared").file.delete()
albums.filter(title="holiday").update(title="throwaway")
albums.filter(title="throwaway").delete()
for name in ("after", "late"):
    default_storage.delete(name)
Photo.preview.field.storage.delete("after")
"""
CHECK = """
assert sorted(map(str, albums)) == ["holiday", "later"]
assert default_storage.listdir("")[1] == names, default_storage.listdir("")
assert [photo.file.read().decode() for photo in photos.order_by("pk")] == names
assert all(photo.preview.read().decode() == photo.file.name.upper() for photo in photos)
"""


def is_archived(archive, alias, index):
    timelines = open_archive(alias, archive).timelines()
    return any(span.last >= index for timeline in timelines for span in timeline.spans())


def succeed(*words):
    result = raftdjango(*words)
    assert result.status == 0, result.stdout + result.stderr
    return result.stdout


def find_change(phrase):
    (change,) = re.findall(rf"^ *(\S+) .* {phrase}", succeed("history"), re.MULTILINE)
    return change


@pytest.mark.parametrize(
    ("settings", "alias"),
    [("settings", "default"), pytest.param("sharded", "shard_1", marks=pytest.mark.slow)],
)
def test_a_deletion_and_then_an_update_are_undone(tmp_path, monkeypatch, settings, alias):
    def manage(*arguments):
        result = cluster.manage("n1", *arguments)
        assert result.returncode == 0, result.stderr

    def python(script):
        manage("shell", "-c", PRELUDE.format(alias=alias) + script)

    def wait_for_archive():
        for name in {"default", "files", alias}:
            index = cluster.await_status("n1", name)["applied_index"]
            wait_until(partial(is_archived, archive, name, index), "the archive")

    archive = tmp_path / "archive"
    archive.mkdir()
    cluster = Cluster(tmp_path / "c", 1, COMMIT_TIMEOUT_S=60, ARCHIVE=str(archive))
    cluster.django_settings = f"tests.system.manual.albums.{settings}"
    cluster.files.append("files.sqlite3")
    with cluster, ExitStack() as cleanup:
        (host,) = start_hosts(tmp_path, monkeypatch, cleanup, count=1)
        path = host.server.environment["PATH"]
        host.server.environment |= cluster.environment("n1") | {"PATH": path}
        host.on_manage(f'cd "{ROOT}"; exec "{sys.executable}" -m django "$@"')
        cluster.start_and_migrate()
        if alias != "default":
            cluster.files.append(f"{alias}.sqlite3")
            manage("migrate", "--run-syncdb", "--database", alias)
        wait_for_archive()
        python(PREPARE)
        python(DELETE)
        wait_for_archive()

        change = find_change("1 album deleted")
        python('albums.get(title="unwanted").delete(); albums.create(title="later")')
        succeed("undo", change, "--yes")

        python(CHECK)

        python('albums.update(title="")')
        python('albums.filter(pk=albums.latest("pk").pk).update(title="renamed")')
        change = find_change("2 albums updated")
        stopped = raftdjango("undo", change, "--yes", "--json")
        assert (stopped.status, len(json.loads(stopped.stdout)["conflicts"])) == (1, 1)
        assert "Pass --skip-conflicts" in stopped.stderr
        output = succeed("undo", change, "--yes", "--skip-conflicts")
        python('assert sorted(map(str, albums)) == ["holiday", "renamed"]')
        succeed(*output.splitlines()[-1].split()[1:], "--yes")
        python('assert sorted(map(str, albums)) == ["", "renamed"]')
        assert host.actions() == [], "The site keeps running."
