"""`raftctl restore` proposes nothing until a majority of the members have the file."""

from __future__ import annotations

import hashlib
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.entries import decode_command
from raftdjango.node.link.calls import Upload
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import pending as restore
from raftdjango.ops.restore.pending import PendingRestore
from raftdjango.utils.files.transfer import IncomingFile

MEMBERS = [
    {"id": name, "address": "", "voter": name != "watcher", "wanted": "voter"}
    for name in ("n1", "n2", "n3", "watcher")
]


@pytest.fixture
def pending(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings) -> PendingRestore:
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    (tmp_path / "given").mkdir()
    path = tmp_path / "given" / "prepared"
    path.write_bytes(b"a file")
    client = SimpleNamespace(cluster_time_ms=lambda: 1000)
    monkeypatch.setattr(restore, "node_client", lambda alias: client)
    status = {"node": "n1", "members": MEMBERS}
    monkeypatch.setattr(restore, "wait_until_open", lambda alias, timeout_s: status)
    return PendingRestore("default", path, 1.0)


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


@pytest.mark.parametrize(
    ("away", "goes"),
    [([], True), (["n2"], True), (["n3", "watcher"], True), (["n2", "n3"], False)],
)
def test_upload_must_reach_a_majority_of_voters(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch, away: list[str], goes: bool
) -> None:
    def send(self: Any, members: Any, progress: Any) -> dict[str, str]:
        assert [member.name for member in members] == ["n2", "n3", "watcher"]
        return dict.fromkeys(away, "does not answer")

    monkeypatch.setattr(restore.FileUpload, "__init__", lambda self, *arguments: None)
    monkeypatch.setattr(restore.FileUpload, "send", send)
    if goes:
        digest, failures = pending.send(quiet, quiet)
        assert failures == [f"{name}: does not answer" for name in away]
        (kept,) = pending.path.parent.glob("*.sqlite3")
        assert kept.name == f"{digest.hex()}.{1000 + restore.UPLOAD_RETENTION_MS}.sqlite3"
    else:
        with pytest.raises(OperationAborted, match=r"Nothing was changed.*\n.*n2: does not answer"):
            pending.send(quiet, quiet)
        assert pending.path.exists()


@pytest.mark.parametrize("keeps_early_chunks", [True, False], ids=["room", "full buffer"])
def test_upload_succeeds_with_chunks_out_of_order(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch, keeps_early_chunks: bool
) -> None:
    pending.path.write_bytes(data := bytes(range(200)))
    digest = hashlib.sha256(data).digest()
    batches = []
    file = IncomingFile(pending.path.with_name("arrived"), len(data), digest)

    def receive(upload: Upload) -> SimpleNamespace:
        if keeps_early_chunks or upload.offset == file.received:
            file.put(upload.offset, upload.data)
        return SimpleNamespace(offset=file.received)

    def last_first(send: Any, items: Any) -> list[Any]:
        batches.append(len(items))
        return [send(item) for item in reversed(items)]

    caller = SimpleNamespace(member=lambda *_: nullcontext(SimpleNamespace(call_blocking=receive)))
    monkeypatch.setattr(restore.Caller, "of_machine", lambda *_: caller)
    monkeypatch.setattr(restore, "map_in_threads", last_first)
    monkeypatch.setattr(restore, "CHUNK_BYTES", 19)
    upload = restore.FileUpload("default", pending.path, digest, 1000)
    assert upload.send([restore.Recipient("n2", "", voter=True)], quiet) == {}
    assert (file.is_complete, file.path.read_bytes()) == (True, data)
    assert batches[1:] == ([4, 4, 3] if keeps_early_chunks else [4] + [1] * 10)


def test_commit_waits_while_the_database_is_being_replaced(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = mock.Mock(side_effect=CommitUncertain("No leader."))
    client = SimpleNamespace(cluster_time_ms=lambda: 1000, propose=propose)
    monkeypatch.setattr(restore, "node_client", lambda alias: client)
    with pytest.raises(OperationAborted, match="not known yet"):
        pending.commit(bytes(32))
    assert propose.call_args.kwargs["wait_while_applying"]


def test_the_entry_expires_no_later_than_the_members_delete_the_file(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "FileUpload", lambda *_: SimpleNamespace(send=lambda *_: {}))
    digest, _ = pending.send(quiet, quiet)
    propose = mock.Mock(side_effect=CommitUncertain("No leader."))
    client = SimpleNamespace(cluster_time_ms=lambda: restore.UPLOAD_RETENTION_MS, propose=propose)
    monkeypatch.setattr(restore, "node_client", lambda alias: client)
    with pytest.raises(OperationAborted):
        pending.commit(digest)
    assert (
        decode_command(propose.call_args.args[1]).expires_at_ms
        == 1000 + restore.UPLOAD_RETENTION_MS
    )


def test_no_entry_is_proposed_once_the_file_has_expired(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "FileUpload", lambda *_: SimpleNamespace(send=lambda *_: {}))
    digest, _ = pending.send(quiet, quiet)
    propose = mock.Mock(side_effect=CommitUncertain("It is no longer remembered."))
    client = SimpleNamespace(
        cluster_time_ms=lambda: 2 * restore.UPLOAD_RETENTION_MS, propose=propose
    )
    monkeypatch.setattr(restore, "node_client", lambda alias: client)
    with pytest.raises(OperationAborted, match=r"Nothing was changed.* Run the command again"):
        pending.commit(digest)
    propose.assert_not_called()


def test_upload_progress_ignores_a_failed_member(
    pending: PendingRestore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def member(name: str, address: str) -> Any:
        def ask(upload: Upload) -> SimpleNamespace:
            if name == "n2" and upload.offset >= restore.CHUNKS_IN_FLIGHT_MAX:
                raise OSError("its disk is full")
            return SimpleNamespace(offset=upload.offset + 1)

        return nullcontext(SimpleNamespace(call_blocking=ask))

    monkeypatch.setattr(restore.Caller, "of_machine", lambda *_: SimpleNamespace(member=member))
    monkeypatch.setattr(restore, "map_in_threads", lambda send, items: [*map(send, items)])
    monkeypatch.setattr(restore, "CHUNK_BYTES", 1)
    members = [restore.Recipient(name, "", voter=True) for name in ("n2", "n3")]
    upload = restore.FileUpload("default", pending.path, b"", 1000)
    progress = mock.Mock()
    assert upload.send(members, progress) == {"n2": "its disk is full"}
    progress.assert_called_with(6, 6)


def test_ctrl_c_does_not_wait_for_an_unresponsive_member() -> None:
    """The threads of a pool would keep the process from exiting."""
    code = """
import os, signal, threading
from raftdjango.ops.parallel import map_in_threads
def ask(member):
    if member == "answers":
        return "yes"
    threading.Event().wait(0.5)  # Python misses a signal that comes just before it begins to wait.
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait()
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
assert map_in_threads(ask, ["answers"]) == ["yes"]
try:
    map_in_threads(ask, ["answers", "is silent"])
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "interrupted\n", done.stderr


def test_upload_that_fails_without_a_message_is_reported_as_failed(pending, monkeypatch):
    def member(name, address):
        raise TimeoutError

    monkeypatch.setattr(restore.Caller, "of_machine", lambda *_: SimpleNamespace(member=member))
    upload = restore.FileUpload("default", pending.path, b"", 1000)
    recipients = [restore.Recipient("n2", "", voter=True)]
    assert upload.send(recipients, mock.Mock()) == {"n2": "TimeoutError"}


def test_second_restore_does_not_touch_the_file_of_the_first(tmp_path, settings, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    (tmp_path / "default").mkdir()
    monkeypatch.setattr(restore, "get_status", mock.Mock())
    with restore.begin_restore("default", timeout_s=1) as first:
        first.path.write_bytes(b"confirmed")
        with (
            pytest.raises(OperationAborted, match="Another restore"),
            restore.begin_restore("default", timeout_s=1),
        ):
            pass
        assert first.path.read_bytes() == b"confirmed"
