"""What a node reports when only some of its databases have removed it."""

from raftdjango.node.removals import Removals


def test_lost_writes_are_reported_before_the_removal_is_complete(caplog):
    exit_reasons = []
    removals = Removals(exit_reasons.append)
    removals.join_checks = {"default": lambda: True, "files": lambda: True}
    removals.record("default", "Removed.", warning="Keep the file.")
    assert "Keep the file." in caplog.text
    assert "Keep the file. If a new machine has taken over this id, shut" in removals.describe("n2")
    removals.record("files", "Removed.")
    assert exit_reasons == ["Removed. Keep the file."]
