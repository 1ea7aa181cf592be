"""Fixtures and helpers that generate systemd units and verify them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command

from raftdjango.hosting.deploy.remote import unit_validation
from raftdjango.hosting.deploy.remote.site import Site
from raftdjango.hosting.systemd import celery_needs, project

NODES = {"a": "http://10.0.0.1:7001", "b": "http://10.0.0.2:7001", "c": "http://10.0.0.3:7001"}
Write = Callable[..., str]


def site_named(name: str) -> Site:
    return Site(
        name,
        "a",
        NODES["a"],
        "",
        8000,
        0,
        1,
        "/",
        {},
        "",
        has_balancer=False,
        stop_timeout_s=900,
        finish_s=10,
    )


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "deploy"


@pytest.fixture
def write(out: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Write:
    """A function that runs `raftctl systemd` before the node id and the secret are configured."""
    settings.RAFTDJANGO = {"NODES": NODES, "DATA_DIR": "/srv/mysite/data/raft"}
    settings.WSGI_APPLICATION = "mysite.wsgi.application"
    monkeypatch.setattr(project, "database_path", lambda alias: Path("/srv/mysite/data/db"))
    monkeypatch.setattr(sys, "argv", ["/srv/mysite/manage.py"])
    monkeypatch.delenv("RAFTDJANGO_SECRET", raising=False)
    # The settings are in the package `tests`, where other tests define Celery apps.
    find_loaded_apps = celery_needs._loaded_apps
    monkeypatch.setattr(
        celery_needs,
        "_loaded_apps",
        lambda *args: [name for name in find_loaded_apps(*args) if not name.startswith("tests.")],
    )

    def write(*options: str) -> str:
        arguments = ["systemd", str(out), "--user", "mysite", *options]
        call_command("raftctl", *arguments, skip_checks=False, stdout=(printed := StringIO()))
        if (out / "mysite-raftnode.service").exists() and "--user" not in options:
            # A deploy must accept whatever any test makes the command generate.
            units = {path.name: path.read_text() for path in out.glob("mysite-*")}
            unit_validation.validate(site_named("mysite"), units)
        return printed.getvalue()

    return write


def as_systemd_reads(directory: Path) -> str:
    """Verify the units in a directory, and return systemd's dump of them."""
    command = ["systemd-analyze", "verify", *map(str, directory.glob("*.service"))]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "mysite" not in done.stderr
    debug = os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}
    return subprocess.run(command, capture_output=True, text=True, env=debug).stdout
