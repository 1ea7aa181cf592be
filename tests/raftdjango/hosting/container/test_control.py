"""The requests of commands. tests/system/container_repairs sends them to real supervisors."""

from types import SimpleNamespace

import pytest

from raftdjango.formats.data_dir.on_demand_files import FileLock
from raftdjango.hosting.container import control
from raftdjango.hosting.container.control import IDLE_VARIABLE, Control
from raftdjango.ops.errors import OperationAborted


@pytest.fixture
def running(tmp_path, monkeypatch, settings):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    monkeypatch.setattr(Control, "wait_until_serving", lambda self: None)
    return Control(tmp_path)


def test_start_never_looks_like_a_request_to_stop(running, monkeypatch):
    seen = []
    try_acquire = FileLock.try_acquire

    def acquire_and_let_the_supervisor_look(path):
        lock = try_acquire(path)
        seen.append(running.is_stop_requested)
        return lock

    monkeypatch.setattr(FileLock, "try_acquire", acquire_and_let_the_supervisor_look)
    assert running.start() is None
    assert not any(seen)


def test_start_changes_nothing_during_a_repair(running, tmp_path):
    running.keep_stopped()
    lock = FileLock.try_acquire(tmp_path / "hold")
    with pytest.raises(OperationAborted, match="another command"):
        running.start()
    lock.release()
    assert running.is_stopped_by_operator


def test_only_the_operators_stop_outlives_the_container(running, tmp_path, monkeypatch):
    def start_container(name):
        container = Control(tmp_path / name)
        container.open()
        return container

    # A real supervisor keeps its lock until it exits.
    monkeypatch.setattr(control, "_acquire", lambda path: SimpleNamespace(descriptor=0))
    monkeypatch.setattr(control.os, "set_inheritable", lambda *_: None)
    monkeypatch.setenv(IDLE_VARIABLE, "1")
    assert start_container("idle").is_stop_requested
    monkeypatch.delenv(IDLE_VARIABLE)
    assert not start_container("first").is_stop_requested
    running.keep_stopped()
    second = start_container("second")
    assert second.is_stop_requested
    second.start()
    assert not start_container("third").is_stop_requested
