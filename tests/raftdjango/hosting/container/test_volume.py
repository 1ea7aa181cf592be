"""A container recognizes the directories that would be lost with it."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from django.db.utils import ConnectionHandler

from raftdjango.hosting.container import volume
from raftdjango.hosting.container.volume import find_mount
from tests.raftdjango.settings.projects import in_production, project

ROOT = "20 1 0:50 / / rw - overlay overlay rw,lowerdir=/a\n"
ID = "a1" * 32
KIND = f"/var/lib/docker/volumes/{ID}/_data"
"""The directory `/var` of a Kubernetes node that is itself a Docker container."""


@pytest.mark.parametrize(
    ("mount", "is_temporary"),
    [
        ("/var/lib/docker/volumes/mysite/_data /data rw shared:1 - ext4 /dev/sda1 rw", False),
        ("/ /data rw - ext4 /dev/vdc rw", False),
        (r"/srv/my\040site /data/my\040site rw - xfs /dev/sdb rw", False),
        ("/ /database rw - ext4 /dev/vdc rw", True),
        ("/ /data rw - tmpfs tmpfs rw", True),
        (f"/var/lib/docker/volumes/{'a1' * 32}/_data /data rw - ext4 /dev/sda1 rw", True),
        (f"{KIND}/local-path-provisioner/pvc-1 /data rw - ext4 /dev/a rw", False),
        (f"{KIND}/volumes/mysite/_data /data rw - ext4 /dev/a rw", False),
        (f"{KIND}/volumes/{ID}/_data /data rw - ext4 /dev/a rw", True),
        (f"{KIND}/lib/containerd/containers/{ID}/volumes/{ID} /data rw - ext4 /dev/a rw", True),
        (f"{KIND}/pods/1/volumes/kubernetes.io~empty-dir/data /data rw - ext4 /dev/a rw", True),
        ("/kubelet/pods/1/volumes/kubernetes.io~empty-dir/data /data rw - ext4 /dev/a rw", True),
        ("/ /data rw - ext4 /dev/vdc rw\n22 21 0:9 / /data rw - tmpfs tmpfs rw", True),
        ("/ / rw - ext4 /dev/vda rw", True),
    ],
)
def test_only_a_named_volume_or_a_disk_is_persistent(mount, is_temporary):
    found = find_mount(Path("/data/my site/raft"), f"{ROOT}21 20 8:1 {mount}\n")
    assert found.is_temporary is is_temporary


def unprotected(monkeypatch, name=":memory:", media="/data/media"):
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": name}}
    field = SimpleNamespace(storage=SimpleNamespace(location=media))
    monkeypatch.setattr(volume, "connections", ConnectionHandler(databases))
    monkeypatch.setattr(volume, "local_file_fields", lambda: [field])
    monkeypatch.setattr(volume, "is_temporary", lambda path: not path.is_relative_to("/data"))
    return list(volume.find_unprotected_data())


def test_uploads_and_other_databases_must_be_on_the_volume(monkeypatch):
    assert unprotected(monkeypatch, "/data/other.sqlite3") == []
    (problem,) = unprotected(monkeypatch, media="/app/media")
    assert "/app/media is not on a volume" in problem
    (problem,) = unprotected(monkeypatch, "file:/app/places.sqlite3?cache=shared")
    assert "/app/places.sqlite3 is not on a volume" in problem
    assert unprotected(monkeypatch, problem.split("'")[-2]) == []


@pytest.mark.parametrize("is_nested", [False, True])
def test_queue_of_huey_on_a_volume_in_the_project_is_not_abandoned(
    tmp_path, monkeypatch, is_nested
):
    queue = tmp_path / "app" / "huey.db"
    queue.parent.mkdir()
    options = {"filename": str(queue)}
    huey = {"huey_class": "huey.SqliteHuey"} | ({"connection": options} if is_nested else options)
    values = project(BASE_DIR=queue.parent, HUEY=huey)
    values = in_production(values, container=True, machines=None, data_dir=tmp_path)
    monkeypatch.setattr(volume, "django_settings", SimpleNamespace(**values))

    def problems(*, is_on_volume=True):
        monkeypatch.setattr(volume, "is_temporary", lambda path: not is_on_volume)
        return list(volume.find_abandoned_queue())

    assert problems() == []
    queue.write_text("tasks")
    assert problems(is_on_volume=False) == []
    (tmp_path / "huey.db").touch()
    assert problems() == []
    (tmp_path / "huey.db").unlink()
    (problem,) = problems()
    assert f"from {queue} to {tmp_path}/huey.db" in problem
    exec(problem.partition("configure_production(): ")[2], values)
    assert problems() == []
