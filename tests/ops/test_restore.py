"""`raftctl restore`: nothing is proposed before a majority has the file."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftdjango.ops import restore
from raftdjango.ops.members import CommandRefused
from raftdjango.ops.restore import Incoming

MEMBERS = [
    {"id": name, "address": "", "voter": name != "watcher", "wanted": "voter"}
    for name in ("n1", "n2", "n3", "watcher")
]


@pytest.fixture
def incoming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings) -> Incoming:
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    (tmp_path / "given").mkdir()
    path = tmp_path / "given" / "prepared"
    path.write_bytes(b"a file")
    client = SimpleNamespace(cluster_time_ms=lambda: 1000)
    connection = SimpleNamespace(replication=SimpleNamespace(client=client))
    monkeypatch.setattr(restore, "connections", {"default": connection})
    status = {"node": "n1", "members": MEMBERS}
    monkeypatch.setattr(restore.cluster_status, "ask", lambda alias, timeout_s: status)
    return Incoming("default", path, 1.0)


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


@pytest.mark.parametrize(
    ("away", "goes"),
    [([], True), (["n2"], True), (["n3", "watcher"], True), (["n2", "n3"], False)],
)
def test_a_majority_of_the_voters_has_it_first(
    incoming: Incoming, monkeypatch: pytest.MonkeyPatch, away: list[str], goes: bool
) -> None:
    def send(self: Any, members: Any, progress: Any) -> dict[str, str]:
        assert [member.name for member in members] == ["n2", "n3", "watcher"]
        return dict.fromkeys(away, "does not answer")

    monkeypatch.setattr(restore.Sending, "__init__", lambda self, *arguments: None)
    monkeypatch.setattr(restore.Sending, "send", send)
    if goes:
        digest, told = incoming.send(quiet, quiet)
        assert told == [f"{name}: does not answer" for name in away]
        (kept,) = incoming.path.parent.glob("*.sqlite3")
        assert kept.name == f"{digest.hex()}.{1000 + restore.KEPT_MS}.sqlite3"
    else:
        with pytest.raises(CommandRefused, match=r"Nothing was changed.*\n.*n2: does not answer"):
            incoming.send(quiet, quiet)
        assert incoming.path.exists()


def test_ctrl_c_waits_for_no_silent_member() -> None:
    """A pool would, and its threads would keep the process from ending."""
    code = """
import os, signal, threading
from raftdjango.ops.parallel import at_once
def ask(member):
    if member == "answers":
        return "yes"
    threading.Event().wait(0.5)  # Python misses a signal that comes just before it begins to wait.
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait()
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
assert at_once(ask, ["answers"]) == ["yes"]
try:
    at_once(ask, ["answers", "is silent"])
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "interrupted\n", done.stderr
