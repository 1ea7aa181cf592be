"""The files that restores have installed are kept until they can be archived."""

from __future__ import annotations

import errno
from unittest import mock

import pytest

from raftdjango.node.archiving.base_backups import STAGED_RESTORES_MAX, BaseBackupStaging
from raftdjango.utils.files import durable


@pytest.fixture
def staging(tmp_path):
    return BaseBackupStaging(tmp_path / "db", tmp_path, propose_comparison=lambda: None)


def restore(staging, index):
    """Report a restored file and then delete the file, as the applier does."""
    path = staging.directory.with_name("upload")
    path.write_text(str(index))
    staging.on_restore(index, path)
    path.unlink()


def test_only_the_newest_restored_files_are_kept(staging):
    # These indexes would be in a different order if they were sorted as text.
    indexes = list(range(8, 10 + STAGED_RESTORES_MAX))
    for index in indexes:
        restore(staging, index)
    restore(staging, indexes[-1])  # The applier repeats an entry after a crash.
    assert staging.restore_indexes() == indexes[-STAGED_RESTORES_MAX:]
    for index in staging.restore_indexes():
        assert staging.restore_path(index).read_text() == str(index)


def test_failure_to_keep_a_restored_file_does_not_stop_the_applier(staging, caplog):
    restore(staging, 1)
    with mock.patch.object(durable, "link", side_effect=OSError(errno.ENOSPC, "No space left")):
        restore(staging, 2)
    assert staging.restore_indexes() == [1]
    assert "Could not keep the restored database file" in caplog.text
