"""A node receives an uploaded file and keeps it for as long as an entry may refer to it."""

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


def test_chunked_upload_is_found_only_when_complete(files: UploadedFiles) -> None:
    assert files.receive(part(0, DATA[:4000])) == 4000
    assert files.find(DIGEST) is None
    # The response was lost, so the chunk is sent again.
    assert files.receive(part(0, DATA[:4000])) == 4000
    assert files.receive(part(4000, DATA[4000:])) == len(DATA)
    found = files.find(DIGEST)
    assert found is not None
    assert found.read_bytes() == DATA
    assert files.receive(part(0, DATA[:4000])) == len(DATA)


def test_upload_starts_over_after_node_restart(files: UploadedFiles, tmp_path: Path) -> None:
    files.receive(part(0, DATA[:4000]))
    files.close()
    again = UploadedFiles(tmp_path, tmp_path / "db")
    assert again.receive(part(4000, DATA[4000:])) == 0
    assert again.receive(part(0, DATA)) == len(DATA)


def test_corrupt_upload_is_discarded(files: UploadedFiles, tmp_path: Path) -> None:
    with pytest.raises(Declined, match="corrupted in transit"):
        files.receive(part(0, DATA[::-1]))
    assert not list((tmp_path / "given").iterdir())
    assert files.receive(part(0, DATA)) == len(DATA)


def test_second_sender_is_rejected_during_an_upload(
    files: UploadedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    files.receive(part(0, DATA[:10]))
    other = part(0, DATA, digest=bytes(32), sender=b"n2")
    with pytest.raises(Declined, match="Another file"):
        files.receive(other)
    # The rejection did not interrupt the first upload.
    assert files.receive(part(10, DATA[10:20])) == 20
    monkeypatch.setattr(uploaded, "SNAPSHOT_IDLE_TIMEOUT_S", 0)
    files.sweep(0)
    with pytest.raises(
        Declined, match="corrupted in transit"
    ):  # The second upload is now accepted, but its digest is wrong.
        files.receive(other)


def test_sender_can_replace_its_interrupted_upload_immediately(files: UploadedFiles) -> None:
    files.receive(part(0, DATA[:10], digest=bytes(32)))
    assert files.receive(part(0, DATA)) == len(DATA)


def test_upload_is_rejected_if_disk_space_is_short(
    files: UploadedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploaded, "describe_shortage", lambda *_, **__: "9 MiB are free")
    with pytest.raises(Declined, match=r"^9 MiB are free$"):
        files.receive(part(0, DATA))


def test_upload_is_kept_until_it_expires(files: UploadedFiles) -> None:
    files.receive(part(0, DATA))
    files.sweep(UNTIL_MS)
    assert files.find(DIGEST)
    files.sweep(UNTIL_MS + 1)
    assert not files.find(DIGEST)
