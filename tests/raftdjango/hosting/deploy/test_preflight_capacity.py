"""A deploy warns about a machine that is too small, and continues."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy import preflight
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.preflight import MIB, find_shortages
from raftdjango.hosting.deploy.remote import resources
from tests.raftdjango.hosting.deploy.fleet import Fleet

pytestmark = pytest.mark.extended

CONFIG = Config(name="shop", nodes={}, workers="auto", celery="shop", celery_concurrency="auto")


def test_celery_site_fits_one_gigabyte_only_with_few_processes(settings, monkeypatch):
    settings.ADMINS = ["ops@shop.test"]
    monkeypatch.setattr(preflight, "apps", SimpleNamespace(is_installed=lambda name: True))
    machine = {"memory_bytes": 900 * MIB, "cores": 2, "disks": []}
    assert not list(find_shortages(CONFIG, machine))
    assert list(find_shortages(replace(CONFIG, workers=4, celery_concurrency=2), machine))
    settings.CELERY_WORKER_CONCURRENCY = 8
    assert list(find_shortages(CONFIG, machine))


def test_release_and_databases_share_the_free_space(tmp_path, monkeypatch):
    database = tmp_path / "db.sqlite3"
    database.write_bytes(bytes(MIB))
    (tmp_path / "memory.max").write_text(f"{100 * MIB}\n")
    monkeypatch.setattr(resources, "CONTAINER_LIMIT", tmp_path / "memory.max")
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=1156 * MIB))
    site = SimpleNamespace(releases=tmp_path / "shop/releases")
    measured = resources.measure_resources(site, [str(database), str(tmp_path / "new/db")])
    memory, disk = find_shortages(CONFIG, measured)
    assert "has 100 MiB of memory" in memory
    assert "need about 1,157 MiB" in disk


@pytest.mark.parametrize("dry_run", [True, False])
def test_deploy_and_dry_run_warn(tmp_path, monkeypatch, dry_run):
    fleet = Fleet(tmp_path, monkeypatch, 1)
    small = {"memory_bytes": 450 * MIB, "cores": 1, "disks": []}
    fleet.hosts["n1"].measure_resources = lambda databases: small
    warnings = []
    monkeypatch.setattr(Console, "warn", lambda self, text: warnings.append(text))
    fleet.deploy("v1", dry_run=dry_run)
    assert "n1: This machine has 450 MiB of memory" in " ".join(warnings)
