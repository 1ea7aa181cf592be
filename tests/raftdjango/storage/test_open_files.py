"""Open files and streams give the same result as with `FileSystemStorage`, or an error."""

import gzip
import io
import os
import random
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from django.core.files import File
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.core.files.uploadedfile import TemporaryUploadedFile

from raftdjango.storage import ReplicatedStorage, bucket
from raftdjango.storage.tables import FileTables

pytestmark = [
    pytest.mark.django_db(databases=["default", "other"]),
    pytest.mark.usefixtures("file_tables"),
]
MODES = [kind + plus + binary for kind in "rwa" for plus in ("", "+") for binary in ("", "b")]


@pytest.fixture
def disk(tmp_path):
    return FileSystemStorage(tmp_path)


def stored(storage, name="a"):
    if not storage.exists(name):
        return None
    with storage.open(name) as file:
        return file.read()


def outcome(function, *args):
    try:
        return function(*args)
    except (OSError, ValueError) as error:
        return type(error)


def random_step(rng, mode):
    text = "".join(rng.choices("abé\r\n", k=rng.randrange(6)))
    data = text.encode() if "b" in mode else text
    return rng.choice(
        [
            ("write", data),
            ("write", data),
            ("writelines", [data, data]),
            ("read", rng.randrange(-1, 6)),
            ("readline",),
            ("seek", rng.randrange(15)),
            ("seek", 0),
            ("seek", 0, io.SEEK_END),
            ("tell",),
            ("truncate",),
            ("truncate", rng.randrange(15)),
            ("flush",),
            ("readable",),
            ("writable",),
        ]
    )


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.skipif(sys.getfilesystemencoding() != "utf-8", reason="The disk uses the locale.")
def test_random_steps_give_the_same_results_as_on_a_disk(storage, disk, mode):
    def run(backend, name, steps):
        with backend.open(name, mode) as file:
            return [outcome(getattr(file, method), *args) for method, *args in steps]

    for seed in range(10):
        rng = random.Random(seed)
        name = str(seed)
        steps = [random_step(rng, mode) for _ in range(rng.randrange(12))]
        if seed % 5:
            for backend in (storage, disk):
                backend.save(name, ContentFile(b"id\r\n1,a\n2,b"))
        assert outcome(run, storage, name, steps) == outcome(run, disk, name, steps), steps
        assert stored(storage, name) == stored(disk, name), steps


def test_a_write_to_the_descriptor_is_appended(storage):
    storage.save("a", ContentFile(b"old"))
    with storage.open("a", "a+b") as file:
        file.seek(0)
        os.write(file.fileno(), b"new")
    assert stored(storage) == b"oldnew"


def test_reopening_without_a_mode_uses_the_first_mode(storage):
    storage.save("a", ContentFile(b"old"))
    file = storage.open("a")
    file.close()
    with file.open("wb"):
        file.write(b"new")
    with file.open():
        assert file.read() == b"new"


def test_a_successful_exit_inside_the_block_saves_the_file(storage):
    for status, expected in ((1, None), (0, b"done")):
        with suppress(SystemExit), storage.open("a", "wb") as file:
            file.write(b"done")
            sys.exit(status)
        assert stored(storage) == expected


@pytest.mark.parametrize("mode", ["ab", "a+b"])
@pytest.mark.parametrize("original", [None, b"", b"larger than one transaction"])
def test_overlapping_appends_keep_every_line(storage, disk, mode, original):
    for backend in (storage, disk):
        if original is not None:
            backend.save("a", ContentFile(original))
        files = [backend.open("a", mode) for _ in range(4)]
        for number, file in enumerate(files):
            file.write(b"%d\n" % number)
        for file in reversed(files):
            file.close()
    assert stored(storage) == stored(disk)


def test_appends_in_two_buckets_do_not_mix(storage):
    private = ReplicatedStorage(database="other", bucket="private")
    with private.open("a", "ab") as last, private.open("a", "ab") as first:
        storage.save("a", ContentFile(b"public"))
        first.write(b"1")
        last.write(b"2")
    assert (stored(private), stored(storage)) == (b"12", b"public")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_unclosed_file_is_appended_to_the_current_version(storage):
    file = storage.open("a", "ab")
    file.write(b"2")
    storage.save("a", ContentFile(b"1"))
    del file
    assert stored(storage) == b"12"


@pytest.mark.parametrize("changes", [bucket.APPEND_ATTEMPTS - 1, bucket.APPEND_ATTEMPTS])
def test_large_append_is_repeated_while_the_file_changes(storage, monkeypatch, changes):
    storage.save("a", ContentFile(b"x" * 20))
    chunk_at = FileTables.chunk_at
    remaining = [b"%d" % number * 20 for number in range(changes)]
    last_version = remaining[0]

    def change_and_read(tables, content_id, position):
        if position == 0 and remaining:
            with storage.open("a", "wb") as other:
                other.write(remaining.pop())
        return chunk_at(tables, content_id, position)

    file = storage.open("a", "ab")
    file.write(b"end")
    monkeypatch.setattr(FileTables, "chunk_at", change_and_read)
    if changes < bucket.APPEND_ATTEMPTS:
        file.close()
        assert stored(storage) == last_version + b"end"
    else:
        with pytest.raises(OSError, match="were not saved"):
            file.close()
        assert stored(storage) == last_version


@pytest.mark.parametrize("mode", ["r+b", "a+b"])
@pytest.mark.parametrize("other_version", [b"5", None])
def test_an_edit_does_not_overwrite_a_version_that_it_has_not_read(storage, mode, other_version):
    def edit(file):
        file.seek(0)
        data = file.read()
        file.seek(0)
        file.truncate()
        file.write(data + b"0")

    storage.save("a", ContentFile(b"1"))
    file = storage.open("a", mode)
    edit(file)
    storage.delete("a")
    if other_version:
        storage.save("a", ContentFile(other_version))
    with pytest.raises(OSError, match="Open the file and make the changes again"):
        file.close()
    assert stored(storage) == other_version
    if other_version:
        with storage.open("a", mode) as file:
            edit(file)
        assert stored(storage) == b"50"


@pytest.mark.parametrize("mode", ["r+b", "ab", "a+"])
def test_a_file_that_was_not_written_to_is_not_saved(storage, mode):
    storage.save("a", ContentFile(b"old"))
    with storage.open("a", mode), storage.open("a", "wb") as other:
        other.write(b"new")
    assert stored(storage) == b"new"


class Socket(io.RawIOBase):
    """A stream that cannot seek and returns a few bytes at a time."""

    def __init__(self, data):
        self._data = io.BytesIO(data)

    def readable(self):
        return True

    def readinto(self, buffer):
        return self._data.readinto(memoryview(buffer)[:7])


def pipe(data):
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    return os.fdopen(reader, "rb")


@pytest.mark.parametrize(
    "open_stream",
    [
        Socket,
        pipe,
        lambda data: io.BufferedReader(Socket(data)),
        lambda data: io.TextIOWrapper(Socket(data), "utf-8"),
        lambda data: gzip.GzipFile(fileobj=io.BufferedReader(Socket(gzip.compress(data)))),
    ],
)
def test_a_stream_that_cannot_seek_is_saved(storage, open_stream):
    data = b"0123456789" * 4
    with open_stream(data) as stream:
        assert stored(storage, storage.save("a", File(stream))) == data


def test_an_upload_that_was_replaced_on_the_disk_is_saved_as_edited(storage, disk):
    for backend in (storage, disk):
        with TemporaryUploadedFile("a", "image/jpeg", 13, None) as upload:
            upload.write(b"with location")
            edited = Path(upload.temporary_file_path() + ".new")
            edited.write_bytes(b"without")
            edited.replace(upload.temporary_file_path())
            assert stored(backend, backend.save("a", upload)) == b"without"


def test_an_upload_that_is_no_longer_at_its_path_is_saved(storage, disk):
    with TemporaryUploadedFile("a", "image/jpeg", 8, None) as upload:
        upload.write(b"original")
        disk.save("a", upload)
        assert stored(storage, storage.save("moved", upload)) == b"original"
    upload.file = io.BytesIO(b"resized")
    assert stored(storage, storage.save("buffer", upload)) == b"resized"
