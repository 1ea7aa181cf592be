"""A container loses its volume before it has uploaded the base backup of its restored data."""

import re
import shutil
from contextlib import closing
from uuid import uuid4

import pytest

from raftdjango.formats.archive import Archive
from raftdjango.utils.files.locations import DirectoryLocation
from tests.support.waiting import wait_until
from tests.system.container_repairs.site import Site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTINGS = """
from raftdjango.formats.archive import ArchiveError, markers, writing

markers.REFRESH_INTERVAL_S = 2
markers.WATCH_S = 6

def reject(timeline, *arguments, write_base=writing.write_base, **options):
    if timeline.path.startswith("default/"):
        raise ArchiveError("The bucket rejects large files.")
    return write_base(timeline, *arguments, **options)

if os.environ.get("REJECTS_BASES"):
    writing.write_base = reject
"""
OTHER = 'DATABASES["other"] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": "other.sqlite3"}'
NOTES = [f"note {number:02}" for number in range(20)]


@pytest.fixture
def node(tmp_path):
    with closing(Site(tmp_path, 1)) as site:
        site.add_settings(SETTINGS)
        yield site.nodes[0]


def timelines(node, group="default"):
    return Archive(DirectoryLocation(node.site.root / "bucket/archive"), group).timelines()


def serve(node, **variables):
    node.start(**variables)
    node.wait_until_healthy()


def lose_volume(node):
    """Stop the container, which archives its last entries, and return its former volume."""
    node.close()
    shutil.rmtree(node.site.root / f"{node.name}-run", ignore_errors=True)
    return node.volume.rename(node.volume.with_name(f"lost-{uuid4()}"))


def status(node):
    return " ".join(node.attempt("raftdjango status")[1].split())


def test_the_newest_timeline_with_a_base_backup_is_restored(node):
    serve(node)
    node.write("kept")
    wait_until(lambda: any(timeline.bases for timeline in timelines(node)), "a base backup")
    lose_volume(node)
    serve(node, REJECTS_BASES="1")
    for note in NOTES:
        node.write(note)
    wait_until(lambda: len(timelines(node)) == 2, "a new timeline")
    volume = lose_volume(node)
    baseless = timelines(node)[1]

    serve(node)
    assert node.read() == ["kept"]
    alert = status(node)
    assert "was restored automatically" in alert
    assert re.search(rf"missing 20 writes .* timeline {baseless.name}", alert)
    assert "import" not in alert
    assert timelines(node)[1].segments == baseless.segments

    # The volume turns up again, and the operator follows the advice of its container.
    lose_volume(node)
    volume.rename(node.volume)
    node.start()
    node.wait_for_log("RAFTDJANGO_RECLAIM=")
    owner = re.search(r"RAFTDJANGO_RECLAIM=(\w+)", node.log.read_text())[1]
    node.close()
    serve(node, RAFTDJANGO_RECLAIM=owner)
    wait_until(lambda: timelines(node)[1].bases, "the missing base backup")
    lose_volume(node)
    serve(node)
    assert node.read() == ["kept", *NOTES]
    assert "base backup" not in status(node)


def test_the_loss_of_an_operators_restore_is_reported(node):
    settings = node.site.project / "project.py"
    settings.write_text(settings.read_text().replace("ROOT_URLCONF", f"{OTHER}\nROOT_URLCONF"))
    serve(node)
    node.write("kept")
    backup = node.site.root / "backup"
    node.run(f"raftdjango backup {backup}")
    node.write("discarded")
    wait_until(lambda: any(timeline.bases for timeline in timelines(node)), "a base backup")
    node.close()
    serve(node, REJECTS_BASES="1")
    node.run(f"raftdjango import {backup} --replace --yes")
    node.write("later")
    assert node.read() == ["kept", "later"]
    lose_volume(node)
    assert timelines(node, "other")

    serve(node)
    assert node.read() == ["discarded", "kept"]
    assert re.search("missing 1 write .* restore or import .* is lost", status(node))


def test_a_new_site_is_restored_from_its_log_alone(node):
    serve(node, REJECTS_BASES="1")
    node.write("kept")
    wait_until(lambda: timelines(node), "a timeline")
    lose_volume(node)
    serve(node)
    assert node.read() == ["kept"]


def test_a_site_that_had_only_an_import_asks_for_that_import_again(node):
    serve(node)
    node.write("imported")
    backup = node.site.root / "backup"
    node.run(f"raftdjango backup {backup}")
    lose_volume(node)
    bucket = node.site.root / "bucket"
    shutil.rmtree(bucket)
    bucket.mkdir()
    serve(node, REJECTS_BASES="1")
    node.run(f"raftdjango import {backup} --replace --yes")
    node.write("later")
    lose_volume(node)

    node.start()
    node.wait_for_log("raftdjango import DIRECTORY --replace")
    assert not node.is_healthy()
    node.run(f"raftdjango import {backup} --replace --yes --same-site")
    node.wait_until_healthy()
    assert node.read() == ["imported"]
