"""Django's own tests of its storages, on `ReplicatedStorage`. `test_djangos_tests.py` runs them.

Tests that inspect a directory on disk or `InMemoryStorage`'s tree are excluded.
"""

from unittest import mock

from django.test import TestCase
from file_storage import models, test_inmemory_storage, tests

from raftdjango.storage import ReplicatedStorage


def storage(location=None, **options):
    return ReplicatedStorage(database="default", bucket=location or "default", **options)


class Replicated(TestCase):
    storage_class = staticmethod(storage)

    def setUp(self):
        self.storage = storage(base_url="/test_media_url/")
        self.temp_dir = "default"


def without(*names):
    def leave_out(cls):
        for name in names:
            setattr(cls, f"test_{name}", None)
        return cls

    return leave_out


ON_DISK = (
    "delete_deletes_directories",
    "empty_location",
    "file_get_accessed_time",
    "file_get_accessed_time_timezone",
    "file_get_created_time",
    "file_get_modified_time",
    "file_methods_pathlib_path",
    "file_path",
    "file_save_broken_symlink",
    "file_save_with_path",
    "file_save_without_name",
    "file_storage_preserves_filename_case",
    "listdir",
    "makedirs_race_handling",
    "remove_race_handling",
    "setting_changed",
    "base_url",
)


@without(*ON_DISK)
class FileStorage(Replicated, tests.FileStorageTests):
    pass


@without(*ON_DISK, "save_overwrite_behavior", "save_overwrite_behavior_temp_file")
class Overwriting(Replicated, tests.OverwritingStorageTests):
    def setUp(self):
        self.storage = storage(base_url="/test_media_url/", allow_overwrite=True)


# `FileSystemStorage` does not delete non-empty directories either, and it moves temporary files.
@without("delete", "removing_temporary_file_after_save", "url")
class InputAndOutput(Replicated, test_inmemory_storage.MemoryStorageIOTests):
    pass


class Contents(Replicated, tests.ContentFileStorageTestCase):
    pass


@without("file_object")
class Fields(tests.FileFieldStorageTests):
    def setUp(self):
        replicated = storage()
        for field in models.Storage._meta.fields:
            if getattr(field, "storage", None) is models.temp_storage:
                self.enterContext(mock.patch.object(field, "storage", replicated))
        self.enterContext(mock.patch.object(tests, "temp_storage", replicated))

    def _storage_max_filename_length(self, storage):
        return 255
