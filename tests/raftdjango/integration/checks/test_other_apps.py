"""The table of other apps. The stand-ins have the names and attributes of the real packages."""

from types import SimpleNamespace

import pytest
from django.core.files.storage import FileSystemStorage
from django.urls import path
from django.views import View, static

from raftdjango.conf import ENGINE
from raftdjango.integration.checks import other_apps
from raftdjango.settings import configure
from raftdjango.storage import ReplicatedStorage

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]

NODES = {f"n{n}": f"http://127.0.0.1:700{n}" for n in (1, 2, 3)}
DEFAULT_CHECKS = [f"health_check.checks.{name}" for name in ("Cache", "Database", "Storage")]
HealthCheckView = type(
    "HealthCheckView", (View,), {"__module__": "health_check.views", "checks": DEFAULT_CHECKS}
)
WizardView = type("WizardView", (View,), {"__module__": "formtools.wizard.views"})
Version3Cache = type("CacheBackend", (), {"__module__": "health_check.cache.backends"})


class Signup(WizardView):
    file_storage = FileSystemStorage()


@pytest.fixture
def check(settings, monkeypatch, tmp_path):
    monkeypatch.setattr(other_apps, "SYSTEM_CONFIGURATION", tmp_path / "etc")
    monkeypatch.setattr(other_apps, "MOUNTS", tmp_path / "mounts")

    def run(*apps, view=None, features=("cache", "uploads"), **overrides):
        """Return the messages about a site that calls `configure()` with these features."""
        values = {
            "BASE_DIR": tmp_path,
            "DATABASES": {"default": {"ENGINE": ENGINE, "NAME": tmp_path / "db.sqlite3"}},
            "INSTALLED_APPS": list(apps),
            "RAFTDJANGO": {"NODES": NODES},
            "ROOT_URLCONF": (path("", view),) if view else (),
            **overrides,
        }
        configure(values, **dict.fromkeys(features, True))
        for name in values.keys() - {"INSTALLED_APPS"}:
            setattr(settings, name, values[name])
        configs = [SimpleNamespace(name=name) for name in apps]
        registry = SimpleNamespace(is_installed=apps.__contains__, get_app_configs=lambda: configs)
        monkeypatch.setattr(other_apps, "apps", registry)
        found = [*other_apps.check_other_apps(), *other_apps.check_other_apps_on_several_machines()]
        return "\n".join(f"{message.id[-4:]} {message.msg}" for message in found)

    return run


def test_health_checks_that_write_are_named(check):
    view = HealthCheckView.as_view()
    assert "cluster: health_check.checks.Cache, health_check.checks.Storage. " in check(view=view)
    assert not check(view=view, RAFTDJANGO={})
    assert not check(view=HealthCheckView.as_view(checks=["health_check.checks.Database"]))
    assert not check(view=HealthCheckView.as_view(checks=[(Version3Cache, {"alias": "redis"})]))
    assert "cluster: CacheBackend. " in check(view=HealthCheckView.as_view(checks=[Version3Cache]))
    apps = ["health_check", "health_check.db", "health_check.contrib.db_heartbeat"]
    assert "cluster: health_check.db. " in check(*apps)
    assert "watchman.checks.caches, watchman.checks.storage. " in check("watchman")
    assert not check("watchman", WATCHMAN_CHECKS=["watchman.checks.databases"])


@pytest.mark.parametrize(
    ("app", "feature"),
    [
        ("import_export", "cache"),
        ("import_export", "uploads"),
        ("wagtail.contrib.redirects", "cache"),
    ],
)
def test_configure_shares_the_file_of_an_import(check, app, feature):
    assert check(app, features=[]).startswith("W118")
    assert not check(app, features=[feature])


def test_projects_own_import_storage_is_kept(check, settings):
    assert not check("import_export", IMPORT_EXPORT_TMP_STORAGE_CLASS="mysite.Storage")
    assert settings.IMPORT_EXPORT_TMP_STORAGE_CLASS == "mysite.Storage"
    local = "import_export.tmp_storages.TempFolderStorage"
    assert check("import_export", IMPORT_EXPORT_TMP_STORAGE_CLASS=local).startswith("W118")


def test_wizard_needs_a_shared_storage(check):
    assert check(view=Signup.as_view()).endswith("machine: Signup.")
    assert not check(view=Signup.as_view(file_storage=ReplicatedStorage(bucket="wizards")))
    assert not check(view=WizardView.as_view())


def test_chunked_uploads_need_a_directory(check):
    assert check("django_tus").startswith("W119 The app django_tus ")
    assert check("chunked_upload", RAFTDJANGO={}).startswith("W120")
    assert not check(
        "chunked_upload", RAFTDJANGO={}, CHUNKED_UPLOAD_STORAGE_CLASS=FileSystemStorage
    )


def test_a_pattern_must_not_serve_the_directory_that_the_uploads_have_left(check):
    patterns = (path("media/<path:path>", static.serve, {"document_root": "/srv/media/"}),)
    site = {"ROOT_URLCONF": patterns, "MEDIA_ROOT": "/srv/media"}
    assert not check(**site, features=[])
    assert check(**site).startswith("E126")
    assert not check(**site | {"MEDIA_ROOT": "/srv/uploads"})
    assert not check(**site, DEBUG=True)


def test_dbbackup_can_dump_only_the_default_database(check):
    assert check("dbbackup").endswith("instead: cache, files.")
    assert not check("dbbackup", DBBACKUP_DATABASES=["default"])


@pytest.mark.parametrize(
    ("name", "content"),
    [
        (".db.sqlite3-litestream", ""),
        ("litestream.yml", "dbs:\n  - path: ./db.sqlite3"),
        ("etc/litestream.yml", 'dbs:\n  - path: "{}/files.sqlite3"'),
        ("mounts", "litefs {} fuse rw 0 0"),
    ],
)
def test_replicator_is_reported_until_it_is_removed(check, tmp_path, name, content):
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    file.write_text(content.format(tmp_path))
    assert check(RAFTDJANGO={}).startswith("W121")
    file.unlink()
    assert not check()


def test_replicator_for_another_database_is_accepted(check, tmp_path):
    (tmp_path / "litestream.yml").write_text("dbs:\n  - path: /srv/other/db.sqlite3")
    assert not check()


def test_replicator_that_the_site_starts_is_reported(check):
    assert check("django_litestream").startswith("W121")
    deploy = {"PROCESSES": {"backup": "/usr/bin/litestream replicate"}}
    assert "['backup']" in check(RAFTDJANGO={"DEPLOY": deploy})
