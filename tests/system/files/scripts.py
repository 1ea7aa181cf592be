"""Scripts that application processes run in the file storage tests."""

import hashlib
import random
import resource
import time
from pathlib import Path

from django.core.files import File
from django.core.files.storage import default_storage
from django.db import connections
from django.test import RequestFactory

from raftdjango.storage import serve, tables
from raftdjango.storage.backend import bucket_of

MIB = 1 << 20


class Stream(File):
    """A stream of random data that can pause halfway.

    If `gate` is given, the stream creates that file and waits until the file is deleted.
    """

    def __init__(self, mebibytes, gate=""):
        super().__init__(object(), "stream")
        self.mebibytes = mebibytes
        self.gate = gate
        self.digest = hashlib.sha256()

    def chunks(self):
        for number in range(self.mebibytes):
            if self.gate and number == self.mebibytes // 2:
                Path(self.gate).touch()
                while Path(self.gate).exists():
                    time.sleep(0.01)
            self.digest.update(chunk := random.randbytes(MIB))
            yield chunk


def upload(name, mebibytes, gate=""):
    stream = Stream(mebibytes, gate)
    return default_storage.save(name, stream), stream.digest.hexdigest()


def download(name):
    digest = hashlib.sha256()
    for chunk in serve(RequestFactory().get("/"), name):
        digest.update(chunk)
    return digest.hexdigest()


def append_lines(name, lines):
    for line in lines:
        with default_storage.open(name, "a") as file:
            file.write(line)


def read_lines(name):
    with default_storage.open(name, "r") as file:
        return file.readlines()


def exists(name):
    return default_storage.exists(name)


def clear_an_hour_later():
    """Return the mebibytes that remain in the database after the cleanup."""
    later = tables.now() + tables.UNUSED_RETENTION_S + 1
    tables.now = lambda: later
    while bucket_of(default_storage).tables.purge_batch():
        pass
    with connections["files"].cursor() as cursor:
        return cursor.execute("SELECT sum(length(data)) FROM raft_file_piece").fetchone()[0] / MIB


def peak_mebibytes():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
