"""`backups` lists the restore points that earlier clusters have left in the archive."""

import json
import re

import pytest

from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests.raftdjango.ops.commands import raftctl
from tests.raftdjango.ops.timelines.archived_sites import restored, site

__all__ = ["site"]


@pytest.fixture(autouse=True)
def _backups(site, settings, tmp_path):
    (tmp_path / "backups").mkdir()
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "BACKUPS": tmp_path / "backups"}


@pytest.mark.parametrize("is_console_script", [False, True])
def test_lost_site_is_listed_with_a_command_that_restores_it(site, monkeypatch, is_console_script):
    lost = site("a", "09:00").use("09:30")
    site("b", "10:00")  # This cluster started empty, and nobody has used it.
    current = site("c", "11:00", is_here=True).restore("default", "other").use("11:30")
    if is_console_script:
        monkeypatch.setenv(SITE_OPTION_VARIABLE, "")
    listing = raftctl("backups")
    assert "They never expire" in listing
    command = "raftdjango restore" if is_console_script else "raftctl restore"
    (timeline,) = re.findall(f"{command} latest --timeline (.*)", listing)
    assert restored(timeline) == lost.names

    spans = json.loads(raftctl("backups", "--json"))["other_timelines"]
    until = {span["timeline"]: span["until"] for span in spans}
    assert [until[name] for name in lost.names.values()] == ["2025-06-02T09:30:00+00:00"] * 2
    assert not until.keys() & current.names.values()


def test_site_without_predecessors_gets_no_further_section(site):
    site("a", "09:00", is_here=True).use("09:30")
    assert "other clusters" not in raftctl("backups")
