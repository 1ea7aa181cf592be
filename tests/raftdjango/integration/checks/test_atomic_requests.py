"""`ATOMIC_REQUESTS` is reported for every database that only a service uses."""

from __future__ import annotations

import pytest
from django.conf import settings as django_settings
from django.core.cache import cache
from django.core.checks import run_checks
from django.core.handlers.base import BaseHandler
from django.db.transaction import TransactionManagementError

from raftdjango.cache import ReplicatedCache
from raftdjango.conf import RESERVED_FOR
from tests.raftdjango.cache.conftest import leave_no_tables

__all__ = ["leave_no_tables"]


class CustomCache(ReplicatedCache):
    pass


class Router:
    def __init__(self, app_label):
        self.app_label = app_label

    def db_for_write(self, model, **hints):
        return "other" if model._meta.app_label == self.app_label else None


CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "other"}}
STORAGE = {"BACKEND": "raftdjango.storage.ReplicatedStorage", "OPTIONS": {"database": "other"}}
LAYER = {"BACKEND": "raftdjango.channels.ChannelLayer", "CONFIG": {"database": "other"}}


@pytest.fixture(autouse=True)
def _atomic_requests(monkeypatch):
    for alias in ("default", "other"):
        monkeypatch.setitem(django_settings.DATABASES[alias], "ATOMIC_REQUESTS", value=True)


def errors():
    messages = run_checks(tags=["compatibility"])
    return [message for message in messages if message.id == "raftdjango.W028"]


@pytest.mark.parametrize(
    ("setting", "value", "purpose"),
    [
        ("CACHES", CACHES, "the cache"),
        ("CACHES", {"default": {"BACKEND": f"{__name__}.CustomCache", "LOCATION": "other"}}, "the"),
        ("STORAGES", {"default": STORAGE}, "uploads"),
        ("CHANNEL_LAYERS", {"default": LAYER}, "the channel layer"),
        ("DATABASE_ROUTERS", [Router("django_celery_results")], "task results"),
    ],
)
def test_a_database_that_was_added_by_hand_is_reported(settings, setting, value, purpose):
    setattr(settings, setting, value)
    (message,) = errors()
    assert f"'other', which is used for {purpose}" in message.msg
    assert message.is_serious()


def test_the_database_of_the_broker_is_reported(monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_WRITE_URL", "raftdjango://other")
    (message,) = errors()
    assert "the Celery broker" in message.msg


def test_a_reserved_database_is_reported_once(settings, monkeypatch):
    monkeypatch.setitem(django_settings.DATABASES["other"], RESERVED_FOR, "cache")
    assert len(errors()) == 1
    settings.CACHES = CACHES
    (message,) = errors()
    assert "is used for the cache. " in message.msg


def test_databases_that_may_contain_models_are_not_reported(settings):
    assert not errors()
    settings.CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache"}}
    assert not errors()
    settings.CACHES = CACHES
    settings.DATABASE_ROUTERS = [Router("backend")]
    assert not errors()


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.usefixtures("leave_no_tables")
def test_the_hint_takes_the_cache_out_of_the_requests_transaction(settings, monkeypatch, rf):
    def view(request):
        with cache.lock("report"):
            return "done"

    settings.CACHES = CACHES
    with pytest.raises(TransactionManagementError):
        BaseHandler().make_view_atomic(view)(rf.post("/"))
    (message,) = errors()
    assert message.hint.startswith("Remove ATOMIC_REQUESTS from DATABASES['other'].")

    monkeypatch.setitem(django_settings.DATABASES["other"], "ATOMIC_REQUESTS", value=False)
    assert not errors()
    assert BaseHandler().make_view_atomic(view)(rf.post("/")) == "done"
