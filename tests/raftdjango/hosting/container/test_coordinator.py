"""What the coordinator does while its container is starting or stopping."""

import subprocess
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from raftdjango.hosting.container import coordinator
from raftdjango.hosting.container.decision import Decision
from raftdjango.hosting.container.inquiry import Inquiry
from raftdjango.hosting.container.pause import Level
from raftdjango.ops.health.container import Phase


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_child_that_the_stop_has_missed_is_terminated(is_stopping, tmp_path, monkeypatch):
    state = SimpleNamespace(is_stopping=False, child=None, _inquiry=Inquiry("verdict.json"))
    state._wait_for_child = lambda child: child.wait()
    child = Mock()

    def start_child(*args, **kwargs):
        state.is_stopping = is_stopping  # At this moment, the main thread finds no child.
        return child

    monkeypatch.setattr(coordinator, "run_directory", lambda: tmp_path)
    monkeypatch.setattr(coordinator.subprocess, "Popen", start_child)
    coordinator.Coordinator._ask(state)
    assert child.method_calls == ([call.terminate(), call.wait()] if is_stopping else [call.wait()])


@pytest.mark.parametrize(
    ("requested", "level", "phase"),
    [
        (None, Level.ALL, Phase.SERVING),
        (Level.WEB, Level.ALL, Phase.SERVING),
        (Level.NOTHING, Level.NOTHING, Phase.PAUSED),
    ],
)
def test_a_lingering_container_stops_serving_for_a_restore(requested, level, phase, monkeypatch):
    follower = Mock()
    follower.find_request.return_value = None if requested is None else {"level": int(requested)}
    monkeypatch.setattr(coordinator.pause, "Follower", lambda: follower)
    gate = SimpleNamespace(decide=lambda **state: Decision())
    lingering = coordinator.Coordinator(gate, running=lambda: Level.WEB, wake=lambda: None)
    lingering.level, lingering.phase = Level.ALL, Phase.SERVING
    lingering.is_stopping = True
    lingering.step()
    assert (lingering.level, lingering.phase) == (level, phase)
    follower.answer.assert_not_called()
    follower.answer_cutover.assert_called_once_with(Level.WEB)


@pytest.mark.parametrize("is_guest", [False, True])
def test_a_starting_container_answers_a_cutover_and_keeps_its_word(is_guest, tmp_path, monkeypatch):
    def wait(timeout_s):
        if not waits:
            waits.append(timeout_s)
            raise subprocess.TimeoutExpired("the child", timeout_s)
        (tmp_path / "verdict.json").write_text("{}")
        return 0

    waits = []
    follower = Mock()
    monkeypatch.setattr(coordinator.pause, "Follower", lambda: follower)
    monkeypatch.setattr(coordinator, "run_directory", lambda: tmp_path)
    monkeypatch.setattr(coordinator, "ownership_file", lambda: tmp_path / ("none" * is_guest))
    monkeypatch.setattr(coordinator, "read_site_records", dict)
    monkeypatch.setattr(coordinator.subprocess, "Popen", lambda *_, **__: Mock(wait=wait))
    gate = SimpleNamespace(decide=lambda **state: Decision(may_serve=True))
    starting = coordinator.Coordinator(gate, running=lambda: Level.NOTHING, wake=lambda: None)
    starting._start()
    assert follower.answer_cutover.called != is_guest
    assert starting.level is Level.NOTHING
