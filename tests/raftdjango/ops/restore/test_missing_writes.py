"""A command that follows the status at once waits until the archive has the reported finding."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.formats.archive import Archive
from raftdjango.formats.archive.missing_writes import Finding, Records, mark_as_watched
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.restore import missing_writes
from raftdjango.utils.files.locations import DirectoryLocation

CLUSTER_ID = bytes(range(16))
ABANDONED = f"{CLUSTER_ID.hex()}-1"
CURRENT = f"{CLUSTER_ID.hex()}-2"
FINDING = Finding(ABANDONED, 5, 9, 5, 1000, 2000, CURRENT)


def dismiss():
    missing_writes.dismiss(ABANDONED, mock.Mock(Dialog), dry_run=False)


def restore():
    origin = SimpleNamespace(timeline=ABANDONED, log_index=FINDING.last)
    missing_writes.resolve_restored("default", origin, mock.Mock(Dialog), wait=False)


@pytest.mark.parametrize("command", [dismiss, restore])
def test_a_finding_that_is_recorded_late_is_resolved(tmp_path, monkeypatch, command):
    archive = Archive(DirectoryLocation(tmp_path), "default")
    timeline = archive.timeline(ABANDONED)
    mark_as_watched(timeline)

    def record_and_report(alias, timeout_s):
        Records(timeline).add(FINDING)
        findings = Records(timeline).open_findings(CURRENT)
        problems = [{"code": "missing_writes", "text": item.describe()} for item in findings]
        return {"members": [{"problems": problems}]}

    stand_ins = {
        "archive_status": lambda alias: {"timeline": CURRENT},
        "backed_up_aliases": lambda: ["default"],
        "cluster_state": lambda alias: SimpleNamespace(cluster_id=CLUSTER_ID),
        "get_settings": lambda: SimpleNamespace(archive=tmp_path),
        "get_status": record_and_report,
        "open_archive": lambda group: archive,
        "record_event": mock.Mock(),
    }
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(missing_writes, name, stand_in)
    command()
    assert Records(timeline).is_resolved(FINDING.first, FINDING.last)


def test_a_new_cluster_does_not_resolve_the_findings_of_a_fork(tmp_path, monkeypatch):
    """Otherwise, a repeated restore would take the writes for dismissed."""
    archive = Archive(DirectoryLocation(tmp_path), "default")
    timeline = archive.timeline(ABANDONED)
    Records(timeline).add(FINDING)
    stand_ins = {
        "archive_status": lambda alias: {"timeline": None},
        "cluster_state": lambda alias: SimpleNamespace(cluster_id=bytes(16)),
        "get_settings": lambda: SimpleNamespace(archive=tmp_path),
        "open_archive": lambda group: archive,
    }
    for name, stand_in in stand_ins.items():
        monkeypatch.setattr(missing_writes, name, stand_in)
    restore()
    assert Records(timeline).open_findings(CURRENT) == [FINDING]
