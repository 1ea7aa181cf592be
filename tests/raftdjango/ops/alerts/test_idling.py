"""The alert service does not keep a database open after its raftnode has exited."""

import socket
from types import SimpleNamespace

import pytest

from raftdjango.conf import get_settings
from raftdjango.ops.alerts import idling
from raftdjango.ops.parallel import start_threads
from raftdjango.utils.files.socket_paths import socket_address
from tests.support.waiting import TIMEOUT_S

HOUR_S = 3600


@pytest.fixture
def events(settings, tmp_path, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    events = []
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=events.append)
    monkeypatch.setattr(idling, "time", clock)
    monkeypatch.setattr(idling, "_close_idle_connections", lambda: events.append("close"))
    return events


@pytest.fixture
def raftnode(events):
    path = get_settings().socket_path("default")
    path.parent.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, socket_address(path) as address:
        listener.bind(address)
        listener.listen()
        listener.settimeout(TIMEOUT_S)
        yield listener


def test_the_databases_stay_open_while_the_raftnode_runs(raftnode, events):
    idling.sleep("default", 0)
    assert events == []


def test_the_databases_are_closed_as_soon_as_the_raftnode_exits(raftnode, events):
    (sleeping,) = start_threads(lambda alias: idling.sleep(alias, HOUR_S), ["default"])
    raftnode.accept()[0].close()
    sleeping.result(TIMEOUT_S)
    assert events == ["close", HOUR_S]


def test_the_databases_are_closed_if_the_raftnode_has_exited_during_the_poll(events):
    idling.sleep("default", HOUR_S)
    assert events == ["close", HOUR_S]
