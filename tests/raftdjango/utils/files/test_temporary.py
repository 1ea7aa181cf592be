"""Where temporary files are stored, and how those of killed processes are deleted."""

import os
import signal
import tempfile
from pathlib import Path

import pytest
from django.core.files.uploadedfile import TemporaryUploadedFile

from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.utils.files import scratch, temporary


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    (directory := tmp_path / "raft").mkdir()
    monkeypatch.setattr(temporary, "data_directories", lambda: [directory])
    for variable in temporary.DIRECTORY_VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    return directory


def directory_of_upload():
    with TemporaryUploadedFile("photo.png", "image/png", 0, None) as upload:
        return Path(upload.temporary_file_path()).parent


def test_the_operators_choice_takes_precedence(data_dir, tmp_path, monkeypatch, settings):
    chosen = tmp_path / "chosen"
    monkeypatch.setenv("TMPDIR", str(chosen))
    assert temporary.temporary_directory() == directory_of_upload() == data_dir
    chosen.mkdir()
    assert temporary.temporary_directory() == directory_of_upload() == chosen
    settings.FILE_UPLOAD_TEMP_DIR = tmp_path
    assert temporary.upload_directory() == directory_of_upload() == tmp_path
    assert temporary.temporary_directory() == chosen


def test_a_missing_data_directory_is_not_created(data_dir, tmp_path):
    data_dir.rmdir()
    with scratch_directory() as directory:
        assert directory.is_relative_to(tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_projects_tests_do_not_use_the_real_data_directory():
    assert temporary.data_directories() == []


def test_overlapping_redirections_restore_the_default(data_dir):
    default = tempfile.gettempdir()
    first = temporary.redirecting_libraries()
    first.__enter__()
    with temporary.redirecting_libraries():
        first.__exit__(None, None, None)
        assert tempfile.gettempdir() == str(data_dir)
    assert tempfile.gettempdir() == default


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_only_the_directories_of_dead_processes_are_deleted(data_dir):
    (starting := data_dir / f"{scratch.DIRECTORY_PREFIX}not-locked-yet").mkdir()
    with scratch_directory() as live:
        if not (child := os.fork()):
            try:
                with scratch_directory():
                    os.kill(os.getpid(), signal.SIGKILL)
            finally:
                os._exit(1)
        os.waitpid(child, 0)
        assert len(list(data_dir.iterdir())) == 3
        with scratch_directory() as new:
            assert set(data_dir.iterdir()) == {starting, live.parent, new.parent}


def test_an_upload_deletes_abandoned_uploads(data_dir):
    (old := data_dir / f"{scratch.UPLOAD_PREFIX}old").touch()
    (recent := data_dir / f"{scratch.UPLOAD_PREFIX}recent").touch()
    os.utime(old, (0, 0))
    directory_of_upload()
    assert list(data_dir.iterdir()) == [recent]


def test_an_upload_may_have_a_very_long_extension(data_dir):
    with TemporaryUploadedFile("a." + "b" * 230, "text/plain", 0, None) as upload:
        upload.write(b"data")
