"""The system checks of `CHANNEL_LAYERS`."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
from asgiref.sync import AsyncToSync

from raftdjango.channels import layer
from raftdjango.integration.checks.channel_layers import BACKEND, check_channel_layers


class ExcludingRouter:
    def allow_migrate(self, db, app_label, **hints):
        return db != "other"


def check(settings, config):
    settings.CHANNEL_LAYERS = {
        "default": {"BACKEND": BACKEND, "CONFIG": config},
        "foreign": {"BACKEND": "some.other.Layer", "CONFIG": {"hosts": []}},
    }
    return [f"{message.id} {message.msg}" for message in check_channel_layers()]


@pytest.mark.parametrize(
    ("config", "code", "text"),
    [
        ({"hosts": []}, "E076", "'hosts'"),
        (None, "E076", "must be a mapping"),
        ({"expiry": 0}, "E076", "expiry must be a positive number"),
        ({"channel_capacity": {"a*": "9"}}, "E076", "channel_capacity['a*'] must be"),
        ({"database": ["default"]}, "E076", "database must be a str"),
        ({"database": "plain"}, "E077", "not replicated"),
        ({"database": "unknown"}, "E077", "missing"),
    ],
)
def test_invalid_options_are_reported(settings, config, code, text):
    (message,) = check(settings, config)
    assert code in message
    assert text in message
    assert check(settings, {}) == []


def test_a_router_must_allow_the_table(settings):
    settings.DATABASE_ROUTERS = [ExcludingRouter()]
    (message,) = check(settings, {"database": "other"})
    assert "E077" in message
    settings.DATABASE_ROUTERS = ["raftdjango.routers.ReplicatedRouter"]
    assert check(settings, {"database": "other"}) == []


def test_a_missing_package_is_reported(settings, monkeypatch):
    monkeypatch.setitem(sys.modules, "raftdjango.channels", None)
    (message,) = check(settings, {})
    assert "requires Channels" in message


@pytest.mark.parametrize(
    "changed_class",
    [
        SimpleNamespace(),
        SimpleNamespace(executors=None, loop_thread_executors=AsyncToSync.loop_thread_executors),
        SimpleNamespace(executors=SimpleNamespace(current=object()), loop_thread_executors={}),
    ],
    ids=["removed", "never set", "always set"],
)
def test_a_change_in_asgiref_is_reported(settings, monkeypatch, changed_class):
    assert check(settings, {}) == []
    monkeypatch.setattr(layer, "AsyncToSync", changed_class)
    (message,) = check(settings, {})
    assert "E076" in message
    assert "cannot detect transactions with asgiref" in message
