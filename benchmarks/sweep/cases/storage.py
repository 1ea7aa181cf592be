"""The storage of uploaded files. The baseline, `FileSystemStorage`, does not sync files to disk."""

from __future__ import annotations

import random
import uuid
from functools import cache

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage as storage

from benchmarks.sweep.case import FILES, case, timed

SMALL_FILE_BYTES = 10 * 1024


def storage_case(title: str, size: int):
    return case("Storage", title, size=size, baseline=FILES)


def save_files(count: int, size_bytes: int = SMALL_FILE_BYTES) -> list[str]:
    """Save files in a new directory, and return their names."""
    directory = uuid.uuid4().hex
    content = ContentFile(random.Random(size_bytes).randbytes(size_bytes))
    return [storage.save(f"{directory}/{number}.bin", content) for number in range(count)]


stored_files = cache(save_files)
"""Returns files for the cases that only read, which need not save them again for each run."""


@storage_case("Saving {size} files of 10 KiB", 5)
def save_small(size):
    with timed():
        return len(save_files(size))


@storage_case("Saving a file of {size} KiB", 1000)
def save_large(size):
    content = ContentFile(random.Random(size).randbytes(1024 * size))
    with timed():
        name = storage.save(uuid.uuid4().hex, content)
    return storage.size(name)


@storage_case("Opening and reading {size} files of 10 KiB", 20)
def read_small(size):
    names = stored_files(size)
    with timed():
        return [len(read(name)) for name in names]


@storage_case("`read()` of a file of {size} KiB", 1000)
def read_large(size):
    (name,) = stored_files(1, 1024 * size)
    with timed():
        return len(read(name))


def read(name: str) -> bytes:
    with storage.open(name) as file:
        return file.read()


@storage_case("`chunks()` of a file of {size} KiB", 1000)
def stream(size):
    (name,) = stored_files(1, 1024 * size)
    with timed(), storage.open(name) as file:
        return sum(map(len, file.chunks()))


@storage_case("`exists()` of {size} files and as many missing files", 20)
def exists(size):
    names = stored_files(size)
    with timed():
        return [(storage.exists(name), storage.exists(f"{name}.old")) for name in names]


@storage_case("`size()` of {size} files", 20)
def file_size(size):
    names = stored_files(size)
    with timed():
        return list(map(storage.size, names))


@storage_case("`listdir()` of {size} files", 50)
def listdir(size):
    directory = stored_files(size, 0)[0].partition("/")[0]
    with timed():
        directories, files = storage.listdir(directory)
    return directories, sorted(files)


@storage_case("Deleting {size} files", 5)
def delete(size):
    names = save_files(size)
    with timed():
        for name in names:
            storage.delete(name)
    return list(map(storage.exists, names))
