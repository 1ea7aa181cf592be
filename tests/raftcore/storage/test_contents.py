"""With tables of contents a log opens sooner, and is the same log."""

from __future__ import annotations

import random
import shutil
from bisect import bisect_right
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcore.storage import LogDamaged, WriteAheadLog, recovery
from raftcore.storage.segment import HEADER_BYTES
from raftcore.types import EntryKind, HardState
from tests.raftcore.storage.disks import FailingDisk
from tests.raftcore.storage.logs import content, entry, files, open_log, run, snapshot, write
from tests.raftcore.storage.test_compaction import drawn_append, drawn_compaction


def found(log: WriteAheadLog) -> dict[str, Any]:
    """All that a start has made out."""
    index = log._index
    frames = [
        (first, segment, offset, total - index._total(frame - 1))
        for frame, (first, segment, offset, total) in enumerate(
            zip(
                index._frame_first,
                index._frame_segment,
                index._frame_offset,
                index._frame_total,
                strict=True,
            )
        )
    ]
    # A replay keeps frames of which all was compacted; the log never reads them.
    needed = max(bisect_right(index._frame_first, index.first_index) - 1, 0)
    return {
        "extent": (index.first_index, index.last_index),
        "terms": index._terms,
        "memberships": index.membership_indexes(),
        "frames": frames[needed:],
        "hard state": log.hard_state,
        "snapshot": log.snapshot,
        "segments": log._segments,
        "end": (log._chain, log._sequence, log._offset),
        "entries": content(log),
    }


def opened(folder: Path) -> dict[str, Any]:
    with closing(open_log(folder)) as log:
        return found(log)


@pytest.fixture
def replayed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Names of the segments that were taken apart."""
    names: list[str] = []
    replay: Callable[..., None] = recovery._replay

    def noted(path: Path, *arguments: Any) -> None:
        names.append(path.stem.lstrip("0"))
        replay(path, *arguments)

    monkeypatch.setattr(recovery, "_replay", noted)
    return names


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A log of four segments, three of them full."""
    with closing(open_log(tmp_path)) as log:
        write(log, [], HardState(1, "n1"))
        for index in range(1, 9):
            write(log, [entry(index, data=bytes(1500))])
        assert log._sequence == 4
    return tmp_path


@pytest.mark.parametrize("seed", range(40))
def test_tables_of_contents_give_the_same_log_as_a_replay(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    log = open_log(tmp_path / "log")
    for term in range(1, 61):
        hard_state = HardState(term, "n1") if rng.random() < 0.2 else None
        log.append(hard_state, drawn_append(rng, log, term))
        if rng.random() < 0.1 and (compaction := drawn_compaction(rng, log)):
            log.sync()  # Only what is durable is covered by a snapshot.
            log.compact(*compaction)
        if rng.random() < 0.03:
            log.reset(snapshot(log.last_index + rng.randint(1, 9), term))
        if rng.random() < 0.7:
            log.sync()
        if rng.random() < 0.2:
            log.close()
            plain = tmp_path / f"plain{term}"
            shutil.copytree(tmp_path / "log", plain)
            for contents in plain.glob("*.contents"):
                contents.unlink()
            assert opened(tmp_path / "log") == opened(plain)
            # What the second has made of its segments is as good.
            assert opened(tmp_path / "log") == opened(plain)
            log = open_log(tmp_path / "log")
    log.close()


def test_only_the_last_segment_is_taken_apart(folder: Path, replayed: list[str]) -> None:
    opened(folder)
    assert replayed == ["4"]


def test_without_them_each_segment_is_taken_apart_once(folder: Path, replayed: list[str]) -> None:
    """As in a log of an earlier release."""
    for path in folder.glob("*.contents"):
        path.unlink()
    first, second = opened(folder), opened(folder)
    assert first == second
    assert replayed == ["1", "2", "3", "4", "4"]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda content: b"",
        lambda content: content[:-1],
        lambda content: content[:40] + bytes([content[40] ^ 1]) + content[41:],
        lambda content: b"another" + content,
    ],
)
def test_a_spoilt_one_is_made_again(
    folder: Path, replayed: list[str], spoil: Callable[[bytes], bytes]
) -> None:
    expected = opened(folder)
    path = folder / "0000000000000002.contents"
    whole = path.read_bytes()
    path.write_bytes(spoil(whole))
    assert opened(folder) == expected
    assert replayed == ["4", "2", "4"]
    assert path.read_bytes() == whole


def test_none_is_written_for_a_log_whose_last_frame_is_damaged(folder: Path) -> None:
    for path in folder.glob("*.contents"):
        path.unlink()
    path = folder / "0000000000000004.wal"
    changed = bytearray(path.read_bytes())
    changed[HEADER_BYTES + 100] ^= 1
    path.write_bytes(changed)
    before = files(folder)
    with pytest.raises(LogDamaged):
        opened(folder)
    assert files(folder) == before


def test_a_table_of_contents_hides_no_damage(folder: Path) -> None:
    path = folder / "0000000000000002.wal"
    changed = bytearray(path.read_bytes())
    changed[HEADER_BYTES + 100] ^= 1
    path.write_bytes(changed)
    with pytest.raises(LogDamaged) as caught:
        open_log(folder)
    assert caught.value.path == path


def test_memberships_are_found(tmp_path: Path) -> None:
    with closing(open_log(tmp_path)) as log:
        for index in range(1, 9):
            one = entry(index, data=bytes(1500))
            kind = EntryKind.MEMBERSHIP if index in {2, 4, 8} else one.kind
            write(log, [type(one)(one.index, one.term, kind, one.time_ms, one.data)])
    with closing(open_log(tmp_path)) as log:
        assert log.membership_indexes() == [2, 4, 8]


def test_an_end_that_is_being_replaced_counts_until_it_is(tmp_path: Path) -> None:
    """The new end needs a segment of its own, and the power goes before it is written."""
    with closing(open_log(tmp_path)) as log:
        write(log, run(1, 6), HardState(1))
        log.append(None, [entry(4, 2, bytes(3900))])
        log._begin_segment(4096)
    with closing(open_log(tmp_path)) as log:
        assert content(log) == run(1, 6)


def test_without_room_for_one_the_log_goes_on(tmp_path: Path) -> None:
    class Full(FailingDisk):
        def put(self, path: Path, content: bytes) -> None:
            raise OSError(28, "No space left on device")

    disk = Full("none", OSError())
    with closing(open_log(tmp_path, disk)) as log:
        for index in range(1, 9):
            write(log, [entry(index, data=bytes(1500))])
        expected = content(log)
    assert not list(tmp_path.glob("*.contents"))
    assert opened(tmp_path)["entries"] == expected
