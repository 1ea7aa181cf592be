"""Tests that this release and the real release 0.5 can parse each other's messages."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftdjango.node.database.integrity_check import CorruptionFound
from raftdjango.node.errors import DatabaseCorrupt
from raftdjango.node.link.roster import _other_incarnation, configured_identity
from raftdjango.node.raft.stuck.rejection import OPERATOR_REJECTION_REASON
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.wire import legacy_texts
from tests.support.harness.releases import unpack

pytestmark = pytest.mark.needs("git")

SCRIPT = """
import json, pathlib, sys
from raftdjango.client.interface import NOTHING_WRITTEN
from raftdjango.node.database.integrity_check import CorruptionFound
from raftdjango.node.link import roster
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper

trail = AuditTrailKeeper(pathlib.Path(sys.argv[1]), "n1")
for name in ("n2", "n3"):
    trail._observe_member({"id": name, "wanted": "voter", "state": "down", "since": 1})
trail.save()
print(json.dumps({
    "digest": trail.digest,
    "corruption": str(CorruptionFound("Page 7")),
    "is_expected": roster.is_expected_rejection(sys.argv[2]),
    "rejection": roster._describe_other_incarnation(roster.configured_identity("g", "n2", {}, b"")),
    "nothing_written": NOTHING_WRITTEN,
}))
"""
DOWN = {"wanted": "voter", "state": "down", "since": 1}


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return unpack("0.5", tmp_path_factory.mktemp("release"))


def test_each_release_parses_what_the_other_sends(release, tmp_path):
    trail = AuditTrailKeeper(tmp_path, "n1")
    trail._observe_member({"id": "n2", **DOWN})
    trail.save()
    rejection = _other_incarnation(configured_identity("g", "n2", {}, b""))
    assert rejection.is_expected

    command = [sys.executable, "-c", SCRIPT, tmp_path, rejection.detail]
    old = json.loads(subprocess.check_output(command, cwd=release))

    assert old["is_expected"]
    assert legacy_texts.is_expected_rejection(old["rejection"])
    assert old["corruption"] in CorruptionFound("Page 7").message
    assert old["corruption"] in DatabaseCorrupt(Path("db"), "Page 7", 1).reason
    assert legacy_texts.reports_corruption(old["corruption"], "Page 7")
    assert old["nothing_written"] == legacy_texts.NOTHING_WRITTEN
    trail = AuditTrailKeeper(tmp_path, "n1")
    trail._observe_member({"id": "n3", **DOWN})
    assert sorted(event.node for event in trail.events) == ["n2", "n3"]
    assert trail.digest == old["digest"]


def test_prefixes_are_those_in_the_source_of_release_0_5(release):
    expected_by_file = {
        "backends/sqlite3/committer.py": f'_PREFIX = "{legacy_texts.REJECTED_ENTRY_PREFIX}"',
        "node/raft/stuck/rejection.py": f'"{legacy_texts.stuck_entry_prefix("{index}")},',
        "node/status/reports.py": f'"{legacy_texts.unreached_prefix("{second}", "{first}")} ',
    }
    for file, expected in expected_by_file.items():
        assert expected in (release / "raftdjango" / file).read_text()
    assert legacy_texts.is_rejected_entry(OPERATOR_REJECTION_REASON)
