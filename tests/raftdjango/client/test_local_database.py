"""A database file that cannot be read is never mistaken for an empty database."""

from raftdjango.client.local_database import has_project_tables


def test_corrupt_file_counts_as_data_that_a_restore_must_not_overwrite(tmp_path):
    path = tmp_path / "db.sqlite3"
    path.touch()
    assert not has_project_tables(path)
    path.write_bytes(b"corrupt " * 1024)
    assert has_project_tables(path)
