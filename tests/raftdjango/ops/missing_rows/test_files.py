"""`restore --missing-rows` restores complete uploaded files and never another row's file."""

from __future__ import annotations

import os
from typing import Any

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage as storage

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows import writing
from raftdjango.ops.missing_rows.writing import RowWriter
from raftdjango.storage import bucket, tables
from raftdjango.storage.backend import bucket_of
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.missing_rows.store_database import Backup, m, sql, uses_store

__all__ = ["m"]

pytestmark = [pytest.mark.extended, uses_store]

LARGE = bytes(range(256)) * 40
THEN_S = 1_700_000_000


@pytest.fixture(autouse=True)
def clock(settings, monkeypatch) -> Any:
    """The storage's fake clock, which starts before the time of the backup."""
    monkeypatch.setattr(bucket, "CHUNK_BYTES", 1000)
    config = {"BACKEND": "raftdjango.storage.ReplicatedStorage", "OPTIONS": {"database": "default"}}
    settings.STORAGES = {**settings.STORAGES, "default": config}
    times = [THEN_S - 10]
    for module in (bucket, tables):
        monkeypatch.setattr(module, "now", lambda: times[-1])
    yield times
    sql(*(f"DROP TABLE IF EXISTS raft_file{suffix}" for suffix in ("", "_piece", "_unused")))


@pytest.fixture
def then(tmp_path, clock) -> Any:
    def make() -> Backup:
        made = Backup(tmp_path)
        os.utime(tmp_path / "backup", (THEN_S, THEN_S))
        clock.append(THEN_S + 10)
        return made

    return make


def purge(clock: list[int]) -> None:
    clock.append(clock[-1] + 2 * tables.UNUSED_RETENTION_S)
    while bucket_of(storage).tables.purge_batch():
        pass


def scan(m: Any, name: str, content: bytes = b"x") -> Any:
    return m.Scan.objects.create(file=ContentFile(content, name))


def test_rows_whose_file_was_replaced_are_conflicts(m, then) -> None:
    rows = [scan(m, name) for name in ("taken", "recreated", "gone", "kept", "shared")]
    stays = m.Scan.objects.create(file="shared")
    m.Scan.objects.create()
    earlier = then()
    m.Scan.objects.exclude(pk=stays.pk).delete()
    for name in ("taken", "recreated", "gone", "shared"):
        storage.delete(name)
    storage.save("shared", ContentFile(b"a new version for all its rows"))
    other = scan(m, "taken", b"of somebody else")
    m.Scan.objects.create(file="shared")
    storage.save("recreated", ContentFile(b"of a row in another database"))

    earlier.restore("store.Scan")

    taken, recreated = earlier.conflicts
    assert taken == (
        f"store_scan {rows[0].pk}: The file name taken now belongs to store_scan {other.pk}."
    )
    assert recreated.startswith(f"store_scan {rows[1].pk}: The file recreated was replaced at ")
    restored = m.Scan.objects.filter(pk__in=[row.pk for row in rows])
    assert {row.file.name for row in restored} == {"gone", "kept", "shared"}
    assert "no longer exist: gone. " in earlier.notes
    assert "raftctl history --database default --since 2023-11-14T" in earlier.notes


def test_moving_the_newer_file_resolves_the_conflict(m, then) -> None:
    first = scan(m, "cv.pdf", b"of Ada")
    earlier = then()
    storage.delete("cv.pdf")
    m.Scan.objects.all().delete()
    other = scan(m, "cv.pdf", b"of Bob")
    assert earlier.restore("store.Scan").rows == 0

    other.file.save("moved.pdf", storage.open("cv.pdf"))
    storage.delete("cv.pdf")
    earlier.restore("store.Scan", "raft_file")

    assert m.Scan.objects.get(pk=first.pk).file.read() == b"of Ada"
    assert m.Scan.objects.get(pk=other.pk).file.read() == b"of Bob"


def test_a_file_and_a_directory_never_share_a_name(then) -> None:
    names = ["a", "b/c/d", "e"]
    for name in names:
        storage.save(name, ContentFile(b"old"))
    earlier = then()
    for name in names:
        storage.delete(name)
    for name in ("a/x/y", "b", "e.txt", "e0"):
        storage.save(name, ContentFile(b"new"))

    assert earlier.restore("raft_file").rows == 1

    assert len(earlier.conflicts) == 2
    assert storage.listdir("") == (["a"], ["b", "e", "e.txt", "e0"])


def test_reused_file_name_is_detected_in_any_storage(m, then, settings) -> None:
    config = {"BACKEND": "django.core.files.storage.InMemoryStorage"}
    settings.STORAGES = {**settings.STORAGES, "default": config}
    first = scan(m, "cv.pdf")
    earlier = then()
    first.file.delete()
    first.delete()
    scan(m, "cv.pdf")
    earlier.restore("store.Scan")
    assert "The file name cv.pdf now belongs to" in earlier.conflicts[0]
    assert m.Scan.objects.count() == 1


@pytest.mark.parametrize("is_cleared", [False, True])
@pytest.mark.parametrize(
    "named", [["raft_file"], ["raft_file", "raft_file_piece", "raft_file_unused"]]
)
def test_files_are_restored_with_only_their_own_chunks(then, clock, named, is_cleared) -> None:
    for name, content in {"a/large": LARGE, "empty": b"", "taken": b"old", "before": b"x"}.items():
        storage.save(name, ContentFile(content))
    storage.delete("before")
    earlier = then()
    for name in ("a/large", "empty", "taken"):
        storage.delete(name)
    storage.save("taken", ContentFile(b"new"))
    if is_cleared:
        purge(clock)

    earlier.restore(*named)

    purge(clock)
    assert [storage.open(name).read() for name in ("a/large", "empty", "taken")] == [
        *(LARGE, b"", b"new")
    ]
    assert sql("SELECT total(length(data)) FROM raft_file_piece") == [(len(LARGE) + 3,)]
    back, taken = earlier.notes.splitlines()
    assert back == "The following files will be restored: a/large, empty."
    assert "names are now used by other files: taken. " in taken
    storage.save("moved", storage.open("taken"))
    storage.delete("taken")
    earlier.restore(*named)
    assert storage.open("taken").read() == b"old"


def test_file_restored_in_batches_is_visible_only_when_complete(then, clock, monkeypatch) -> None:
    monkeypatch.setattr(writing, "BATCH_BYTES_MAX", 3000)
    storage.save("large", ContentFile(LARGE))
    earlier = then()
    storage.delete("large")
    purge(clock)
    seen = []
    with earlier.plan("raft_file", "raft_file_piece") as plan:
        RowWriter("default", plan).write(lambda *_: seen.append(storage.exists("large")))
    assert len(seen) > 3
    assert seen.index(True) == len(seen) - 1
    assert storage.open("large").read() == LARGE


def test_chunks_purged_after_preview_require_a_second_run(then, clock) -> None:
    storage.save("large", ContentFile(LARGE))
    earlier = then()
    storage.delete("large")
    with earlier.plan("raft_file", "raft_file_piece") as plan:
        purge(clock)
        with pytest.raises(
            OperationAborted, match=r"file large were purged.*Run the command again"
        ):
            RowWriter("default", plan).write(no_progress)
    assert not storage.exists("large")
    earlier.restore("raft_file")
    assert storage.open("large").read() == LARGE
