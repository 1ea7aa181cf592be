"""`raftfiles` overwrites no file unasked, and reports every file that it has not copied."""

import pytest
from django.core.files.base import ContentFile

from raftdjango.ops.media import Outcome, export_directory, import_directory
from raftdjango.storage import ReplicatedStorage
from raftdjango.storage.backend import bucket_of

pytestmark = pytest.mark.django_db


@pytest.fixture
def bucket():
    return bucket_of(ReplicatedStorage(database="default"))


def skipped(results):
    return {name for name, outcome, _ in results if outcome is Outcome.SKIPPED}


def test_export_replaces_a_different_file_only_on_request(bucket, tmp_path):
    for name in ("same", "different", "blocked/file"):
        bucket.store(name, ContentFile(b"stored"))
    (tmp_path / "same").write_text("stored")
    (tmp_path / "different").write_text("edited")
    (tmp_path / "blocked").touch()
    results = export_directory(tmp_path, bucket, overwrite=False)
    assert skipped(results) == {"different", "blocked/file"}
    assert (tmp_path / "different").read_text() == "edited"
    assert skipped(export_directory(tmp_path, bucket, overwrite=True)) == {"blocked/file"}
    assert (tmp_path / "different").read_text() == "stored"


def test_import_reports_a_name_that_the_storage_would_change(bucket, tmp_path):
    (tmp_path / "a\\b").touch()
    assert skipped(import_directory(tmp_path, bucket, overwrite=True)) == {"a\\b"}


def test_import_reports_a_directory_that_it_cannot_list(bucket, tmp_path):
    directory = tmp_path / "missing"
    assert skipped(import_directory(directory, bucket, overwrite=False)) == {str(directory)}
