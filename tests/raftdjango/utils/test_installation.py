"""A process whose files were upgraded asks for a restart instead of mixing two releases."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import raftdjango
from raftdjango.utils.installation import RestartRequired, check_can_import

PAGE = "/admin/raftdjango/cluster/"


@pytest.fixture
def upgraded_file(tmp_path, monkeypatch):
    """Simulate an upgrade while the running process has not imported the operations yet."""
    source = Path(raftdjango.__file__).read_text()
    file = tmp_path / "__init__.py"
    file.write_text(source.replace(raftdjango.__version__, "99.0.0"))
    monkeypatch.setattr(raftdjango, "__file__", str(file))
    monkeypatch.delitem(sys.modules, "raftdjango.admin.views", raising=False)
    return file


def test_only_new_imports_are_rejected(upgraded_file):
    check_can_import("raftdjango.conf")
    with pytest.raises(RestartRequired, match="Restart the application processes"):
        check_can_import("raftdjango.admin.views")


def test_removed_installation_is_detected(upgraded_file):
    upgraded_file.unlink()
    with pytest.raises(RestartRequired):
        check_can_import("raftdjango.admin.views")


def test_reinstalling_the_same_release_needs_no_restart(upgraded_file):
    with pytest.raises(RestartRequired):
        check_can_import("raftdjango.admin.views")
    upgraded_file.write_bytes(Path(raftdjango.__spec__.origin).read_bytes())
    check_can_import("raftdjango.admin.views")


def test_cluster_page_asks_for_a_restart(upgraded_file, admin_client):
    response = admin_client.get(PAGE)
    assert response.status_code == 503
    assert b"Restart the application processes" in response.content
