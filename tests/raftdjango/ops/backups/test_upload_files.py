"""The uploads of a backup become exactly the files that were stored, inside their directory."""

import random
import sqlite3
from contextlib import closing

import pytest
from django.core.files.base import ContentFile
from django.db import connection

from raftdjango.ops.backups.upload_files import write_uploads
from raftdjango.storage import ReplicatedStorage
from raftdjango.storage.bucket import CHUNK_BYTES
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, SCHEMA

pytestmark = pytest.mark.django_db


def store(name, content=b"data", bucket="default"):
    ReplicatedStorage(database="default", bucket=bucket).save(name, ContentFile(content))


def save_backup(path, sql="SELECT 1", *parameters):
    """Copy the stored files to a new database, and run a statement there."""
    with closing(sqlite3.connect(path)) as backup, backup, connection.cursor() as cursor:
        backup.executescript(";".join(SCHEMA))
        for table in (FILE_TABLE, CHUNK_TABLE):
            for row in cursor.execute(f"SELECT * FROM {table}").fetchall():
                backup.execute(f"INSERT INTO {table} VALUES ({','.join('?' * len(row))})", row)
        backup.execute(sql, parameters)
    return path


def files_in(directory):
    paths = [path for path in directory.rglob("*") if path.is_file() and path.name != "backup"]
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in paths}


def skipped(backup, directory):
    return [name for name, reason in write_uploads({"files": backup}, directory) if reason]


def test_the_files_equal_what_was_stored(tmp_path):
    generator = random.Random(1)
    sizes = {"default/empty": 0, "default/a b/ü.png": 5, "private/a b/ü.png": 2 * CHUNK_BYTES + 1}
    expected = {name: generator.randbytes(size) for name, size in sizes.items()}
    for path, content in expected.items():
        bucket, name = path.split("/", 1)
        store(name, content, bucket)
    assert not skipped(save_backup(tmp_path / "backup"), tmp_path / "media")
    assert files_in(tmp_path / "media") == expected
    assert (tmp_path / "media").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("name", "../../escaped"),
        ("name", "../other-bucket/file"),
        ("name", "..\\..\\escaped"),
        ("name", "{tmp}/escaped"),
        ("name", "a\0b"),
        ("name", ""),
        ("name", "x" * 300),
        ("name", "kept/below-a-file"),
        ("bucket", ".."),
        ("bucket", "{tmp}"),
        ("bucket", ""),
        ("sha256", "wrong"),
    ],
    ids=lambda value: repr(value[:20]),
)
def test_an_unusable_upload_is_reported_and_writes_nothing(tmp_path, column, value):
    store("kept")
    store("odd")
    sql = f"UPDATE {FILE_TABLE} SET {column} = ? WHERE name = 'odd'"
    backup = save_backup(tmp_path / "backup", sql, value.format(tmp=tmp_path))
    assert len(skipped(backup, tmp_path / "media")) == 1
    assert files_in(tmp_path) == {"media/default/kept": b"data"}


def test_the_buckets_of_different_databases_stay_apart(tmp_path):
    store("logo")
    backup = save_backup(tmp_path / "backup")
    list(write_uploads({"one": backup, "two": backup}, tmp_path / "media"))
    assert set(files_in(tmp_path / "media")) == {"one/default/logo", "two/default/logo"}
