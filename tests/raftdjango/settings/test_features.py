"""`configure()` adds to a project's settings, and replaces only what its arguments ask for."""

import subprocess
import sys
from copy import deepcopy
from pathlib import Path

import pytest
from celery import Celery
from django.conf import global_settings
from django.core.exceptions import ImproperlyConfigured
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.conf import ENGINE
from tests import ROOT
from tests.raftdjango.settings.projects import (
    ALL_FEATURES,
    SECURITY,
    SESSIONS,
    configured,
    in_production,
    project,
)

FEATURES = st.sets(st.sampled_from(["cache", "uploads", "celery", "channels", "keep_lock"]))


@given(FEATURES, FEATURES)
def test_two_calls_equal_one_call_with_all_their_features(first, second):
    settings = project(INSTALLED_APPS=["waffle"])
    expected = configured(deepcopy(settings), **dict.fromkeys(first | second, True))
    configured(settings, **dict.fromkeys(first, True))
    assert configured(settings, **dict.fromkeys(second, True)) == expected


def test_the_imported_module_and_djangos_defaults_are_not_modified():
    base = project(RAFTDJANGO={"DEPLOY": {}}, LOGGING={"loggers": {"django.request": {}}})
    shared = [base, global_settings.STORAGES, global_settings.CACHES]
    before = deepcopy(shared)
    in_production(configured(dict(base), **ALL_FEATURES), backups="s3://bucket")
    assert shared == before


def test_tuples_stay_tuples_and_apps_are_not_repeated():
    own_apps = ("raftdjango.apps.Config", "django_celery_beat")
    settings = project(INSTALLED_APPS=own_apps, MIDDLEWARE=(SECURITY, SESSIONS))
    configured(settings, **ALL_FEATURES)
    assert settings["INSTALLED_APPS"] == (*own_apps, "raftdjango.celery", "django_celery_results")
    assert settings["MIDDLEWARE"] == (
        "raftdjango.middleware.HealthCheckMiddleware",
        "raftdjango.middleware.ReadYourWritesMiddleware",
        "raftdjango.middleware.ClusterErrorMiddleware",
        SECURITY,
        "raftdjango.middleware.PublicFilesMiddleware",
        SESSIONS,
    )


def test_extra_databases_do_not_inherit_atomic_requests():
    settings = project()
    settings["DATABASES"]["default"]["ATOMIC_REQUESTS"] = True
    databases = configured(settings, cache=True, uploads=True)["DATABASES"]
    assert [alias for alias in databases if "ATOMIC_REQUESTS" in databases[alias]] == ["default"]


def test_another_database_is_replaced_only_on_request():
    postgresql = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "OPTIONS": {"pool": True},
        "ATOMIC_REQUESTS": True,
    }
    with pytest.raises(ImproperlyConfigured, match="as in database="):
        configured(project(DATABASES={"default": postgresql}))
    settings = configured(
        project(DATABASES={"default": postgresql}), database="/data/db", cache=True
    )
    databases = settings["DATABASES"]
    assert databases["default"] == {
        "ENGINE": ENGINE,
        "NAME": "/data/db",
        "ATOMIC_REQUESTS": True,
        "REPLACES": postgresql["ENGINE"],
    }
    assert databases["cache"]["NAME"] == Path("/data/cache.sqlite3")
    assert "ATOMIC_REQUESTS" not in databases["cache"]


@pytest.mark.parametrize(
    ("engine", "name"), [("django_prometheus.db.backends.sqlite3", "data"), ("mysite.db", "a.db")]
)
def test_subclass_of_the_sqlite_backend_must_be_replaced_explicitly(engine, name):
    database = {"ENGINE": engine, "NAME": name, "OPTIONS": {"timeout": 20}}
    settings = project(DATABASES={"default": database})
    with pytest.raises(ImproperlyConfigured, match="add this line before the call") as error:
        configured(settings)
    exec(str(error.value).rpartition(": ")[2], settings)
    assert configured(settings)["DATABASES"]["default"] == database | {"ENGINE": ENGINE}


@pytest.mark.parametrize("name", ["", ":memory:", "file:db?mode=memory"])
def test_the_database_must_be_a_file(name):
    with pytest.raises(ImproperlyConfigured, match="not the path of a file"):
        configured(project(DATABASES={"default": {"ENGINE": ENGINE, "NAME": name}}))


def test_a_projects_own_database_is_not_taken_over():
    settings = project()
    settings["DATABASES"]["files"] = {"ENGINE": "django.db.backends.mysql"}
    with pytest.raises(ImproperlyConfigured, match="Rename or remove"):
        configured(settings, uploads=True)
    settings["DATABASES"]["legacy"] = settings["DATABASES"].pop("files")
    assert configured(settings, uploads=True)["DATABASES"]["files"]["ENGINE"] == ENGINE


def test_settings_that_already_use_the_cluster_keep_their_data():
    own = {
        "CACHES": {
            "default": {
                "BACKEND": "raftdjango.cache.ReplicatedCache",
                "OPTIONS": {"NAMESPACE": "a"},
            }
        },
        "STORAGES": {
            "default": {
                "BACKEND": "raftdjango.storage.ReplicatedStorage",
                "OPTIONS": {"database": "default", "bucket": "old"},
            }
        },
        "CELERY_BROKER_URL": "raftdjango://tasks",
    }
    settings = configured(project(**own), cache=True, uploads=True, celery=True)
    assert {name: settings[name] for name in own} == own
    assert list(settings["DATABASES"]) == ["default"]


def test_the_cache_keeps_only_the_settings_that_all_backends_have():
    redis = {"BACKEND": "django_redis.cache.RedisCache", "OPTIONS": {"CLIENT_CLASS": "Client"}}
    settings = project(
        CACHES={"default": redis | {"TIMEOUT": 9}, "other": redis},
        INSTALLED_APPS=["waffle", "constance"],
    )
    replicated = {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "cache", "TIMEOUT": 9}
    assert configured(settings, cache=True)["CACHES"] == {
        "default": replicated | {"OPTIONS": {}},
        "fill_only": replicated | {"OPTIONS": {"FILL_ONLY": True}},
        "other": redis,
    }
    assert settings["WAFFLE_CACHE_NAME"] == "fill_only"
    assert "CONSTANCE_DATABASE_CACHE_BACKEND" not in settings


def test_uploads_are_private_and_leave_the_address_of_the_bucket():
    bucket = {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": {"location": "media"}}
    settings = project(STORAGES={"default": bucket}, MEDIA_URL="https://bucket.example.com/")
    configured(settings, uploads=True)
    assert settings["STORAGES"]["default"]["OPTIONS"] == {}
    assert settings["MEDIA_URL"] == "/media/"


def test_a_single_public_directory_is_not_split_into_characters():
    settings = configured(project(), uploads=True, public_uploads="avatars/")
    assert settings["STORAGES"]["default"]["OPTIONS"]["public_prefixes"] == ["avatars/"]


def test_celery_uses_our_broker_and_the_schedule_is_left_to_the_project():
    settings = configured(project(CELERY_BROKER_WRITE_URL="redis://"), celery=True)
    app = Celery(set_as_current=False)
    app.config_from_object(settings, namespace="CELERY")
    assert app.conf.broker_write_url == "raftdjango://"
    assert not app.conf.beat_schedule


def test_a_site_with_celery_deletes_expired_sessions_unless_it_keeps_them():
    assert configured(project(), celery=True)["RAFTDJANGO"] == {"CLEAR_SESSIONS": True}
    own = project(RAFTDJANGO={"CLEAR_SESSIONS": False})
    assert configured(own, celery=True)["RAFTDJANGO"] == {"CLEAR_SESSIONS": False}


@pytest.mark.parametrize("variable", ["CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"])
def test_a_variable_that_would_override_the_broker_is_an_error(monkeypatch, variable):
    monkeypatch.setenv(variable, "redis://:secret@localhost")
    with pytest.raises(ImproperlyConfigured, match=variable) as caught:
        configured(project(), celery=True)
    advised = str(caught.value).rpartition(" ")[2]
    monkeypatch.setenv(variable, advised)
    assert configured(project(), celery=True)[variable] == advised


def test_the_helpers_import_nothing_heavy():
    code = """
import sys
from tests.raftdjango.settings.projects import *
in_production(configured(project(), **ALL_FEATURES | {"celery": False}), backups="s3://bucket")
print(*sys.modules)
"""
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    heavy = ("django.db.models", "google.protobuf", "celery", "channels", "storages", "raftcore")
    assert [name for name in modules if name.startswith(heavy)] == []
