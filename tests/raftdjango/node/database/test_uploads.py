"""A node receives and keeps an uploaded file until an entry names it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftdjango.node.database import uploads as uploaded
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.link.calls import Declined, Upload

DATA = bytes(range(250)) * 40
DIGEST = hashlib.sha256(DATA).digest()
UNTIL_MS = 5000


def part(offset: int, data: bytes = b"", digest: bytes = DIGEST, sender: bytes = b"n1") -> Upload:
    return Upload(
        name=sender, digest=digest, size=len(DATA), offset=offset, data=data, until_ms=UNTIL_MS
    )


@pytest.fixture
def files(tmp_path: Path) -> Iterator[UploadedFiles]:
    files = UploadedFiles(tmp_path, tmp_path / "db")
    yield files
    files.close()


def test_it_comes_in_pieces_and_is_found_when_it_is_whole(files: UploadedFiles) -> None:
    assert files.receive(part(0, DATA[:4000])) == 4000
    assert files.find(DIGEST) is None
    # The answer was lost, and the piece comes again.
    assert files.receive(part(0, DATA[:4000])) == 4000
    assert files.receive(part(4000, DATA[4000:])) == len(DATA)
    found = files.find(DIGEST)
    assert found is not None
    assert found.read_bytes() == DATA
    assert files.receive(part(0, DATA[:4000])) == len(DATA)


def test_a_node_that_was_restarted_gets_it_from_the_beginning(
    files: UploadedFiles, tmp_path: Path
) -> None:
    files.receive(part(0, DATA[:4000]))
    files.close()
    again = UploadedFiles(tmp_path, tmp_path / "db")
    assert again.receive(part(4000, DATA[4000:])) == 0
    assert again.receive(part(0, DATA)) == len(DATA)


def test_a_damaged_one_is_not_kept(files: UploadedFiles, tmp_path: Path) -> None:
    with pytest.raises(Declined, match="corrupted in transit"):
        files.receive(part(0, DATA[::-1]))
    assert not list((tmp_path / "given").iterdir())
    assert files.receive(part(0, DATA)) == len(DATA)


def test_one_at_a_time(files: UploadedFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    files.receive(part(0, DATA[:10]))
    other = part(0, DATA, digest=bytes(32), sender=b"n2")
    with pytest.raises(Declined, match="Another file"):
        files.receive(other)
    # That refusal ended neither.
    assert files.receive(part(10, DATA[10:20])) == 20
    monkeypatch.setattr(uploaded, "SNAPSHOT_IDLE_S", 0)
    files.sweep(0)
    with pytest.raises(
        Declined, match="corrupted in transit"
    ):  # Its turn has come, but its digest is made up.
        files.receive(other)


def test_a_command_that_was_ended_can_be_run_again_at_once(files: UploadedFiles) -> None:
    files.receive(part(0, DATA[:10], digest=bytes(32)))
    assert files.receive(part(0, DATA)) == len(DATA)


def test_no_room_is_told(files: UploadedFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploaded, "describe_shortage", lambda *asked: "9 MiB are free")
    with pytest.raises(Declined, match=r"^9 MiB are free$"):
        files.receive(part(0, DATA))


def test_it_stays_as_long_as_an_entry_may_name_it(files: UploadedFiles) -> None:
    files.receive(part(0, DATA))
    files.sweep(UNTIL_MS)
    assert files.find(DIGEST)
    files.sweep(UNTIL_MS + 1)
    assert not files.find(DIGEST)
