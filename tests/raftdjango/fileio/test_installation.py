"""A process whose files were upgraded asks for a restart instead of mixing two releases."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import raftdjango
from raftdjango.celery import tasks
from raftdjango.fileio.installation import RestartRequired, check_can_import

PAGE = "/admin/raftdjango/cluster/"


@pytest.fixture
def upgraded_file(tmp_path, monkeypatch):
    """Simulate an upgrade while the running process has not imported the operations yet."""
    source = Path(raftdjango.__file__).read_text()
    file = tmp_path / "__init__.py"
    file.write_text(source.replace(raftdjango.__version__, "99.0.0"))
    monkeypatch.setattr(raftdjango, "__file__", str(file))
    for name in ("raftdjango.admin.views", "raftdjango.ops.maintenance"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    return file


def test_only_new_imports_are_rejected(upgraded_file):
    check_can_import("raftdjango.conf")
    with pytest.raises(RestartRequired, match="Restart the application processes"):
        check_can_import("raftdjango.ops.maintenance")


def test_removed_installation_is_detected(upgraded_file):
    upgraded_file.unlink()
    with pytest.raises(RestartRequired):
        check_can_import("raftdjango.ops.maintenance")


def test_reinstalling_the_same_release_needs_no_restart(upgraded_file):
    with pytest.raises(RestartRequired):
        check_can_import("raftdjango.ops.maintenance")
    upgraded_file.write_bytes(Path(raftdjango.__spec__.origin).read_bytes())
    check_can_import("raftdjango.ops.maintenance")


def test_maintenance_tasks_do_not_run(upgraded_file, tmp_path):
    for task, arguments in [
        (tasks.back_up, [str(tmp_path)]),
        (tasks.rehearse, []),
        (tasks.verify, []),
    ]:
        with pytest.raises(RestartRequired):
            task.run(*arguments)


def test_cluster_page_asks_for_a_restart(upgraded_file, admin_client):
    response = admin_client.get(PAGE)
    assert response.status_code == 503
    assert b"Restart the application processes" in response.content
