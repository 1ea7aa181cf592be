"""`ReplicatedStorage` behaves like Django's `FileSystemStorage`, and leaves no orphaned data."""

import errno
import gc
import gzip
import io
import json
import tempfile
import zipfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.core.files import File
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.db import connections, transaction
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftdjango.storage import ReplicatedStorage, tables
from raftdjango.storage.backend import bucket_of
from raftdjango.utils.files import temporary
from raftdjango.utils.files.privacy import exposure_reason

pytestmark = pytest.mark.django_db(databases=["default", "other"])
EXAMPLES = settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
NAMES = st.sampled_from(["a", "a/b", "a/b/c", "a0", "a.b", "a/\U0010ffffz", "%", "ä/_", "./a/d"])
DATA = st.binary(max_size=30)


def count(table):
    with connections["other"].cursor() as cursor:
        return cursor.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


def an_hour_passes(monkeypatch):
    later = tables.now() + tables.UNUSED_RETENTION_S + 1
    monkeypatch.setattr(tables, "now", lambda: later)


def tree(storage, directory=""):
    """Return all files with their contents. Empty directories are ignored."""
    directories, files = storage.listdir(directory)
    found = {}
    for name in files:
        with storage.open(directory + name) as file:
            found[directory + name] = file.read()
        assert storage.size(directory + name) == len(found[directory + name])
    assert len(set(directories)) == len(directories)
    for name in directories:
        found |= tree(storage, f"{directory}{name}/")
    return found


@EXAMPLES
@given(st.lists(st.tuples(st.sampled_from(["save", "delete", "ab", "r+b"]), NAMES, DATA)))
def test_random_operations_give_the_same_files_as_on_a_disk(storage, monkeypatch, steps):
    monkeypatch.setattr(tables, "LIST_PAGE_ROWS", 2)
    with tempfile.TemporaryDirectory() as directory, transaction.atomic("other"):
        disk = FileSystemStorage(directory, allow_overwrite=True)
        ours = ReplicatedStorage(database="other", allow_overwrite=True)
        for operation, name, data in steps:
            if operation == "ab":  # On a file system, the directory must already exist.
                name = name.replace("/", "-")
            for backend in (disk, ours):
                with suppress(OSError):
                    if operation == "save":
                        backend.save(name, ContentFile(data))
                    elif operation == "delete":
                        backend.delete(name)
                    else:
                        with backend.open(name, operation) as file:
                            file.write(data)
            for empty in ("a/b", "a", "ä"):  # Only a file system has empty directories.
                with suppress(OSError):
                    Path(directory, empty).rmdir()
        assert tree(ours) == tree(disk)
        transaction.set_rollback(True, "other")


@EXAMPLES
@given(DATA, st.lists(st.tuples(st.integers(0, 35), st.integers(-1, 20))))
def test_any_part_of_a_file_can_be_read(storage, data, reads):
    ours = storage.open(storage.save("file", ContentFile(data)))
    right = io.BytesIO(data)
    for position, size in reads:
        assert ours.seek(position) == right.seek(position)
        assert (ours.read(size), ours.size, ours.tell()) == (
            right.read(size),
            len(data),
            right.tell(),
        )


class Upload(File):
    """A 40-byte stream that does not report its size, and calls `midway` after 30 bytes."""

    def __init__(self, midway):
        super().__init__(object(), "upload")
        self.midway = midway

    def chunks(self):
        yield b"x" * 30
        self.midway()
        yield b"y" * 10


def test_a_broken_upload_is_invisible_and_later_writes_clear_it(storage, monkeypatch):
    with pytest.raises(ZeroDivisionError):
        storage.save("broken", Upload(lambda: 1 / 0))
    assert storage.listdir("") == ([], [])
    assert not bucket_of(storage).tables.purge_batch()
    assert count("raft_file_piece") == 6
    an_hour_passes(monkeypatch)
    monkeypatch.setattr(tables, "PURGE_CHUNKS_MAX", 4)
    assert [bucket_of(storage).tables.purge_batch() for _ in range(3)] == [True, True, False]
    assert count("raft_file_piece") == count("raft_file_unused") == 0


@pytest.mark.parametrize("cleared", [1, 100])
def test_upload_fails_if_its_chunks_are_purged(storage, monkeypatch, cleared):
    def pause():
        an_hour_passes(monkeypatch)
        monkeypatch.setattr(tables, "PURGE_CHUNKS_MAX", cleared)
        assert bucket_of(storage).tables.purge_batch()

    with pytest.raises(OSError, match="Save the file again"):
        storage.save("slow", Upload(pause))
    assert not storage.exists("slow")


def test_upload_gets_another_valid_name_if_its_name_is_taken_meanwhile(storage):
    name = storage.save(
        "long-name.txt", Upload(lambda: storage.save("long-name.txt", ContentFile(b"1"))), 14
    )
    assert len(name) == 14
    assert tree(storage) == {"long-name.txt": b"1", name: b"x" * 30 + b"y" * 10}


def test_deleted_file_stays_readable_for_an_hour_and_then_raises(storage, monkeypatch):
    storage.save("file", ContentFile(b"0123456789"))
    first, second = storage.open("file"), storage.open("file")
    storage.delete("file")
    storage.save("file", ContentFile(b"another one"))
    assert first.read() == b"0123456789"
    an_hour_passes(monkeypatch)
    assert bucket_of(storage).tables.purge_batch()
    with pytest.raises(OSError, match="deleted or replaced"):
        second.read()
    assert tree(storage) == {"file": b"another one"}


@pytest.mark.parametrize("is_deleted_again", [False, True])
def test_file_whose_row_was_restored_keeps_its_chunks(storage, monkeypatch, is_deleted_again):
    storage.save("file", ContentFile(b"0123456789"))
    with connections["other"].cursor() as cursor:  # Simulate `raftctl restore --missing-rows`.
        row = cursor.execute("SELECT * FROM raft_file").fetchone()
        storage.delete("file")
        cursor.execute("INSERT INTO raft_file VALUES (%s, %s, %s, %s, %s, %s, %s)", row)
    if is_deleted_again:
        storage.delete("file")
    an_hour_passes(monkeypatch)
    assert [bucket_of(storage).tables.purge_batch() for _ in range(2)] == [True, False]
    assert tree(storage) == ({} if is_deleted_again else {"file": b"0123456789"})
    assert count("raft_file_piece") == (0 if is_deleted_again else 3)


def test_writing_that_fails_leaves_the_file_as_it_was(storage):
    storage.save("file", ContentFile(b"old"))
    with pytest.raises(ZeroDivisionError), storage.open("file", "wb") as file:
        file.write(b"new" + bytes(1 // 0))
    assert tree(storage) == {"file": b"old"}


@pytest.mark.parametrize("content", [ContentFile(b"x" * 36), Upload(lambda: None)])
def test_file_above_the_size_limit_is_rejected(storage, content):
    storage = ReplicatedStorage(database="other", size_max=35)
    with pytest.raises(OSError, match="size_max of 35 bytes") as caught:
        storage.save("large", content)
    assert caught.value.errno == errno.EFBIG
    assert not storage.exists("large")


@pytest.mark.parametrize("name", ["../x", "/etc/passwd", "a/../../x", "a\0", "\udcff", "x" * 1025])
def test_invalid_file_name_is_rejected(storage, name):
    for method in (storage.open, storage.exists, storage.delete, storage.listdir):
        with pytest.raises(SuspiciousFileOperation):
            method(name)


def test_buckets_do_not_see_each_other(storage):
    private = ReplicatedStorage(database="other", bucket="private")
    private.save("a/secret", ContentFile(b"1"))
    assert (storage.exists("a"), tree(storage), tree(private)) == (False, {}, {"a/secret": b"1"})


def test_a_missing_database_is_named_with_the_line_to_add(settings):
    with pytest.raises(ImproperlyConfigured, match=r'settings: DATABASES\["files"\] = '):
        ReplicatedStorage().exists("x")
    settings.STORAGES = {
        **settings.STORAGES,
        "default": {"BACKEND": "raftdjango.storage.ReplicatedStorage"},
    }
    hints = {message.id: message.hint for message in run_checks(tags=["compatibility"])}
    databases = {"default": {"NAME": "/srv/n2/db.sqlite3"}}
    exec(
        hints["raftdjango.E031"].removeprefix("Add the following to your settings: "),
        {"Path": Path, "DATABASES": databases},
    )
    assert databases["files"]["NAME"] == Path("/srv/n2/files.sqlite3")


def test_backups_do_not_go_into_the_cluster_itself():
    assert exposure_reason(ReplicatedStorage(database="other", bucket="backups"))


def closed(file):
    file.close()
    return file


def written(file, data):
    with file:
        file.write(data)
    return file


def is_empty_zip(file):
    with suppress(zipfile.BadZipFile):
        return zipfile.ZipFile(file)


@pytest.mark.parametrize(
    "use",
    [
        lambda opened: closed(opened("rb")).size,
        lambda opened: len(written(opened("ab"), b"more")),
        lambda opened: written(opened("w"), "text").size,
        lambda opened: closed(closed(opened("r+b"))).closed,
        lambda opened: closed(opened("rb")).open("r", encoding="latin-1").read(),
        lambda opened: closed(opened("rb")).open("r", -1, "ascii", "replace", "").read(),
        lambda opened: closed(opened("rb")).open("rb", encoding="latin-1"),
        lambda opened: closed(opened("rb")).open("w", encoding="latin-1", newline="\r").close(),
        lambda opened: written(closed(opened("rb")).open("a", encoding="latin-1"), "é").size,
        lambda opened: closed(opened("rb")).read(),
        lambda opened: opened("rb").seek(-100, io.SEEK_END),
        lambda opened: opened("rb").write(b"x"),
        lambda opened: is_empty_zip(opened("rb")),
        lambda opened: list(opened("rb")),
    ],
)
def test_an_open_file_behaves_as_one_on_a_disk(storage, tmp_path, use):
    def outcome(each):
        each.save("a", ContentFile(b"caf\xe9\r\nend"))
        with ExitStack() as files:
            try:
                answer = use(lambda mode: files.enter_context(each.open("a", mode)))
            except (OSError, ValueError) as error:
                answer = type(error)
        return answer, tree(each)

    assert outcome(storage) == outcome(FileSystemStorage(tmp_path))


def compress(file):
    with gzip.GzipFile(fileobj=file, mode="wb", filename="", mtime=0) as packed:
        packed.write(b"new")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(
    "use",
    [
        lambda each: each.open("a", "wb").write(b"new"),
        lambda each: each.open("a", "a").write("new"),
        lambda each: each.open("b", "w").writelines(["one", "two"]),
        lambda each: each.open("a", "r+b").write(b"x"),
        lambda each: json.dump({"a": 1}, each.open("a", "w")),
        lambda each: compress(each.open("a", "wb")),
    ],
)
def test_unclosed_file_is_saved_as_on_a_disk(storage, tmp_path, caplog, use):
    disk = FileSystemStorage(tmp_path)
    for backend in (storage, disk):
        backend.save("a", ContentFile(b"old"))
        use(backend)
    assert tree(storage) == tree(disk)
    assert not caplog.records


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("mode", ["w", "r+"])
@pytest.mark.parametrize("reason", ["replaced", "deleted", "in a cycle"])
def test_unclosed_file_that_is_collected_late_logs_that_it_was_not_saved(
    storage, caplog, mode, reason
):
    storage.save("a", ContentFile(b"old"))
    file = storage.open("a", mode)
    file.write("half")
    if reason == "replaced":
        written(storage.open("a", "w"), "whole")
    elif reason == "deleted":
        storage.delete("a")
    else:
        file.itself = file
    before = tree(storage)
    del file
    gc.collect()
    assert tree(storage) == before
    (record,) = caplog.records
    assert record.levelname == "ERROR"
    assert "Nothing was saved to 'a'" in record.message


def test_a_block_that_raises_leaves_the_stored_file(storage, caplog):
    with storage.open("a", "w") as file:
        file.write("new")
    with suppress(KeyError), storage.open("a", "w"):
        raise KeyError
    del file
    assert tree(storage) == {"a": b"new"}
    assert not caplog.records


def test_opening_an_open_file_rewinds_it(storage):
    with storage.open(storage.save("a", ContentFile(b"data"))) as file:
        file.read()
        assert file.open().read() == b"data"


def test_exclusive_mode_does_not_change_an_existing_file(storage):
    storage.save("a", ContentFile(b"data"))
    with pytest.raises(ValueError, match="Invalid mode"), storage.open("a", "xb") as file:
        file.write(b"other")
    assert tree(storage) == {"a": b"data"}


@pytest.mark.parametrize("mode", ["wb", "w", "ab", "r+b"])
@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")
def test_nothing_is_saved_after_a_failed_write(storage, monkeypatch, mode, is_closed):
    def check_space(*args, **kwargs):
        raise temporary.DiskFull("No room.")

    monkeypatch.setattr(temporary, "check_space", check_space)
    storage.save("a", ContentFile(b"original"))
    data = b"x" if "b" in mode else "x"
    file = storage.open("a", mode)
    file.write(data)
    with pytest.raises(temporary.DiskFull):
        file.write(data * 2 * temporary.CHECK_INTERVAL_BYTES)
    if is_closed:
        with pytest.raises(OSError, match="not saved because a write failed: No room"):
            file.close()
    del file
    assert storage.open("a").read() == b"original"
