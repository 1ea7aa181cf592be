"""Without the app in `INSTALLED_APPS` no check runs, so the connection reports the mistake."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db.utils import ConnectionHandler

from raftdjango.backends.sqlite3 import replication
from raftdjango.conf import ENGINE


@pytest.fixture
def connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ConnectionHandler:
    """Return connections to a database that, unlike those of the suite, is not in test mode."""
    monkeypatch.setattr(replication, "component_overrides", {})
    return ConnectionHandler({"default": {"ENGINE": ENGINE, "NAME": tmp_path / "db.sqlite3"}})


def test_connecting_names_the_remedy(connections: ConnectionHandler, settings: Any) -> None:
    connection = connections.create_connection("default")
    connection.alias = "orders"
    settings.INSTALLED_APPS = [app for app in settings.INSTALLED_APPS if app != "raftdjango"]
    with pytest.raises(ImproperlyConfigured, match=r"'orders'.*INSTALLED_APPS \+= \[") as caught:
        connection.get_connection_params()
    assert '"raftdjango"' in str(caught.value)


@pytest.mark.parametrize("name", ["raftdjango", "raftdjango.apps.RaftDjangoConfig"])
def test_app_can_be_installed_by_module_or_config_class(
    connections: ConnectionHandler, settings: Any, name: str
) -> None:
    connection = connections.create_connection("default")
    connection.alias = "orders"
    others = [app for app in settings.INSTALLED_APPS if app != "raftdjango"]
    settings.INSTALLED_APPS = [*others, name]
    assert connection.get_connection_params()["database"]
