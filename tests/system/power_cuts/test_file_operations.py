"""A power cut immediately after a durable operation changes nothing on the disk."""

import io
from contextlib import closing

import pytest
from django.core.files.storage import FileSystemStorage

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.data_dir.database_marker import record_database
from raftdjango.formats.data_dir.replica_marker import mark_as_replica
from raftdjango.node.applier import Applier, open_database
from raftdjango.node.applier.restoring import with_system_tables
from raftdjango.node.applier.schema_cache import SchemaCache
from raftdjango.node.replica.follower import Lineage
from raftdjango.node.startup_checks import remove_stop_index
from raftdjango.node.status.audit_trail.files import new_event, read_all_events, submit_event
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.utils.files import durable
from raftdjango.utils.files.locations import DirectoryLocation, LocalStorageLocation


def storage(root):
    return LocalStorageLocation("the storage", FileSystemStorage(root), 0o600)


OPERATIONS = {
    "create_file": lambda root: durable.create_file(root / "new", b"data"),
    "make_directory": lambda root: durable.make_directory(root / "a" / "b", parents=True),
    "link": lambda root: durable.link(root / "file", root / "directory" / "new"),
    "rename": lambda root: durable.rename(root / "file", root / "directory" / "new"),
    "remove": lambda root: durable.remove(root / "file"),
    "remove_tree": lambda root: durable.remove_tree(root / "directory"),
    "corruption report": report_corruption,
    "database marker": lambda root: record_database(root, root / "file"),
    "stop index": remove_stop_index,
    "replica marker": mark_as_replica,
    "former clusters": lambda root: Lineage(root).leave(b"cluster"),
    "submitted event": lambda root: submit_event(root, new_event("backup", "n1", "Done.")),
    "save in directory": lambda root: DirectoryLocation(root).save("a/b", io.BytesIO(b"data")),
    "delete in directory": lambda root: DirectoryLocation(root).delete("file"),
    "save in storage": lambda root: storage(root / "new").save("a/b", io.BytesIO(b"data")),
}


def contents(root):
    return {path: path.read_bytes() if path.is_file() else None for path in root.rglob("*")}


@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_survives(disk, name):
    root = disk.path / "root"
    (root / "directory").mkdir(parents=True)
    (root / "file").write_bytes(b"old")
    (root / layout.STOP_INDEX).write_text("7")
    disk.sync()
    before = contents(root)
    OPERATIONS[name](root)
    after = contents(root)
    disk.cut()
    assert contents(root) == after != before


def test_file_that_was_moved_from_another_disk_survives(disk, tmp_path):
    (tmp_path / "segment").write_bytes(b"entries")
    durable.move_into(tmp_path / "segment", disk.path)
    disk.cut()
    assert (disk.path / "segment").read_bytes() == b"entries"


def test_event_survives_after_the_raftnode_has_collected_it(disk):
    event = new_event("backup", "n1", "Done.")
    submit_event(disk.path, event)
    AuditTrailKeeper(disk.path, "n1").save()
    # Make the deletion of the submitted event's file durable, as any later sync would.
    durable.sync_directory(disk.path)
    disk.cut()
    assert read_all_events(disk.path) == [event]


def test_journal_of_a_file_that_is_being_restored_does_not_reappear(disk):
    with closing(open_database(":memory:")) as live:
        Applier(live).prepare()
        with with_system_tables(live, SchemaCache(live), disk.path / "upload"):
            pass
    disk.cut()
    assert not (disk.path / "upload-journal").exists()
