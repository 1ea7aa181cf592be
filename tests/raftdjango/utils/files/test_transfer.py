"""A file that arrives in chunks is complete only when it is durable and its digest matches."""

from __future__ import annotations

import errno
import hashlib
import os
from unittest import mock

import pytest

from raftdjango.utils.files import durable, transfer
from raftdjango.utils.files.transfer import CorruptedInTransit, IncomingFile, digest_of

DATA = b"0123456789"
DIGEST = hashlib.sha256(DATA).digest()


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "incoming").write_bytes(b"what an earlier attempt has left")
    return IncomingFile(path, len(DATA), DIGEST)


def test_the_digest_is_sha_256_as_in_0_3_and_progress_counts_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 4)
    (path := tmp_path / "file").write_bytes(DATA)
    reports = []
    assert digest_of(path, lambda *report: reports.append(report)) == DIGEST
    assert reports == [(4, 10), (8, 10), (10, 10)]


def test_chunks_overwrite_an_earlier_attempt(file):
    file.add(DATA[:9])
    assert (file.received, file.is_complete) == (9, False)
    file.add(DATA[9:])
    assert file.is_complete
    assert file.path.read_bytes() == DATA


@pytest.mark.parametrize(
    ("left", "kept"), [(b"0", 0), (b"01234\0\0", 5), (DATA, 8), (DATA + b"more", 8)]
)
def test_resume_continues_after_the_synced_data(file, monkeypatch, left, kept):
    monkeypatch.setattr(transfer, "UNSYNCED_BYTES", 2)
    file.path.write_bytes(left)
    file = IncomingFile(file.path, len(DATA), DIGEST, resume=True)
    assert (file.received, file.is_complete) == (kept, False)
    file.add(DATA[kept:])
    assert (file.is_complete, file.path.read_bytes()) == (True, DATA)


def test_resumed_data_must_match_the_digest(file, monkeypatch):
    monkeypatch.setattr(transfer, "UNSYNCED_BYTES", 2)
    file.path.write_bytes(b"0X234")
    file = IncomingFile(file.path, len(DATA), DIGEST, resume=True)
    with pytest.raises(CorruptedInTransit):
        file.add(DATA[3:])


@pytest.mark.parametrize("last", [b"X", b"9 and more"])
def test_a_file_with_another_digest_is_not_complete(file, last):
    file.add(DATA[:9])
    with pytest.raises(CorruptedInTransit):
        file.add(last)
    assert not file.is_complete


def test_chunks_may_arrive_out_of_order_or_twice(file):
    for offset in (4, 8, 4, 2):
        file.put(offset, DATA[offset : offset + 2])
    assert file.received == 0
    for offset in (0, 0):
        file.put(offset, DATA[:2])
        assert file.received == 6
    file.put(6, DATA[6:8])
    assert (file.is_complete, file.path.read_bytes()) == (True, DATA)


def test_only_a_few_early_chunks_are_kept(file):
    for offset in (*range(1, 10), 0):
        file.put(offset, DATA[offset : offset + 1])
    assert file.received == 1 + transfer.CHUNKS_IN_FLIGHT_MAX


def test_file_is_synced_periodically_and_when_complete(file, monkeypatch):
    sizes = []
    monkeypatch.setattr(durable, "SYNC_BYTES", 4)
    with mock.patch.object(os, "fsync", lambda opened: sizes.append(os.fstat(opened).st_size)):
        for byte in DATA:
            file.add(bytes([byte]))
    assert sizes == [4, 8, 10]


def test_a_chunk_that_could_not_be_stored_does_not_count_and_may_come_again(file):
    file.add(DATA[:4])
    with mock.patch.object(os, "fsync", side_effect=OSError(errno.ENOSPC, "No space left")):
        with pytest.raises(OSError, match="No space left"):
            file.add(DATA[4:])
    assert (file.received, file.is_complete) == (4, False)
    file.add(DATA[4:])
    assert (file.is_complete, file.path.read_bytes()) == (True, DATA)
