"""Unsynced files that a power failure leaves behind cause no harm."""

import os

import pytest
from django.core.files.storage import FileSystemStorage

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.lock import last_exit_reason
from raftdjango.ops.backups.backup import writing_backup
from raftdjango.utils.files.locations import LocalStorageLocation


@pytest.mark.parametrize(
    ("content", "reason"), [(b"", None), (bytes(9), None), (b"Caf\xc3\0\0", "Caf\ufffd")]
)
def test_incomplete_exit_reason_is_tolerated(tmp_path, content, reason):
    (tmp_path / layout.EXIT_REASON).write_bytes(content)
    assert last_exit_reason(tmp_path) == reason


def test_backup_deletes_the_abandoned_partial_file_of_an_earlier_backup(tmp_path):
    with writing_backup(tmp_path / "monday", 0, None) as abandoned:
        pass
    abandoned.touch()
    os.utime(abandoned, (0, 0))
    with writing_backup(tmp_path / "tuesday", 0, None):
        assert not abandoned.exists()


def test_upload_deletes_only_abandoned_partial_files_of_raftdjango(tmp_path):
    location = LocalStorageLocation("the storage", FileSystemStorage(tmp_path), 0o600)

    def upload(name):
        with location.temporary_name(name) as temporary_name:
            (tmp_path / temporary_name).touch()
        return tmp_path / temporary_name

    abandoned = upload("monday")
    in_progress = upload("tuesday")
    foreign = tmp_path / "video.part"
    in_progress.touch()
    for path in (abandoned, foreign):
        path.touch()
        os.utime(path, (0, 0))
    upload("wednesday")
    assert set(tmp_path.glob("*.part")) == {in_progress, foreign}
