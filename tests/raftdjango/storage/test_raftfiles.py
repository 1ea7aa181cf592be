"""`raftfiles` imports and exports a directory, is idempotent, and reports skipped files."""

import io
import os

import pytest
from django.core.management import CommandError, call_command

pytestmark = pytest.mark.django_db(databases=["default", "other"])
FILES = {"empty": b"", "a b/ä.txt": b"some more bytes than a chunk has", "a b/c/.hidden": b"1"}


def raftfiles(*arguments, stderr=None):
    out = io.StringIO()
    call_command("raftfiles", *map(str, arguments), stdout=out, stderr=stderr or io.StringIO())
    return out.getvalue()


@pytest.fixture
def media(tmp_path, settings, storage):
    settings.MEDIA_ROOT = directory = tmp_path / "media"
    for name, data in FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
        os.utime(directory / name, (1e9, 1e9))
    return directory


def test_import_and_export_preserve_contents_and_modification_times(media, tmp_path):
    assert raftfiles("import") == "Files: 3 copied, 0 unchanged, 0 skipped.\n"
    assert raftfiles("import").startswith("Files: 0 copied, 3 unchanged")
    raftfiles("export", tmp_path / "out")
    copies = [path for path in (tmp_path / "out").rglob("*") if path.is_file()]
    assert {str(file.relative_to(tmp_path / "out")): file.read_bytes() for file in copies} == FILES
    assert {file.stat().st_mtime for file in copies} == {1e9}


def test_import_lists_the_files_that_it_skips(media, storage):
    raftfiles("import")
    (media / "empty").write_bytes(b"changed")
    (media / "link").symlink_to(media / "a b")
    (media / os.fsdecode(b"latin-\xe4")).touch()
    (media / "new").touch()
    said = io.StringIO()
    with pytest.raises(CommandError, match="were skipped"):
        raftfiles("import", stderr=said)
    assert [line.split("'")[1] for line in said.getvalue().splitlines()] == [
        *("empty", r"latin-\udce4", "link")
    ]
    assert (storage.size("empty"), storage.size("new")) == (0, 0)
    with pytest.raises(CommandError, match="were skipped"):
        raftfiles("import", "--overwrite")
    assert storage.size("empty") == 7


def test_import_rejects_a_missing_directory_and_an_unreplicated_storage(media):
    with pytest.raises(CommandError, match="is not a directory"):
        raftfiles("import", media / "missing")
    with pytest.raises(CommandError, match=r"is not a raftdjango\.storage\.ReplicatedStorage"):
        raftfiles("import", "--storage", "staticfiles")
