"""A raftnode's claim, beside recovered clusters and containers of release 0.8."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftdjango.conf import CLAIM_FILE_VARIABLE
from raftdjango.formats.archive import markers
from raftdjango.formats.archive.errors import FileLeftBehind
from raftdjango.formats.archive.markers import Ownership
from raftdjango.formats.data_dir.claim_files import ClaimFiles
from raftdjango.formats.data_dir.cluster_id import recovered_id
from raftdjango.node.archiving.claim import Claim
from raftdjango.utils.files.locations import DirectoryLocation
from tests.raftdjango.node.archiving.histories import Bucket
from tests.raftdjango.node.archiving.virtual_archiver import Machine

DOMAIN = "my-site.example.com"
FIRST = bytes(range(16)).hex()
SECOND = "cd" * 16


@pytest.fixture
def location(tmp_path):
    return DirectoryLocation(tmp_path)


@pytest.fixture
def start(tmp_path_factory):
    """Return a function that starts a node on a claimed volume, and returns its claim."""

    def start(location, cluster, last_writes=()):
        claim = Claim(ClaimFiles.beside(tmp_path_factory.mktemp("volume") / "claim"), DOMAIN)
        claim.files.claim()
        with suppress(FileLeftBehind):
            claim.renew(location, cluster, lambda: dict(last_writes))
        return claim

    return start


def markers_for_previous_release(location):
    """Read the markers as release 0.8 does."""
    parts = [name.split("-", 2) for name in location.list(markers.DIRECTORY)[1]]
    return [(item[0], item[2]) for item in parts if len(item) == 3]


def test_the_previous_release_sees_only_the_owners_marker(location, start):
    for _ in range(3):
        start(location, FIRST)
        assert markers_for_previous_release(location) == [(FIRST, DOMAIN)]
    ownership = Ownership.read(location, dict)
    assert markers.take_over(location, ownership, ownership.plan_takeover(SECOND, 1), DOMAIN)
    assert markers_for_previous_release(location) == [(SECOND, DOMAIN)]


def test_a_takeover_by_the_previous_release_outranks_a_record(location, start):
    start(location, FIRST)
    listed = Ownership.read(location, dict)
    markers.add_marker(location, SECOND, DOMAIN)
    markers.delete_markers(location, listed)
    assert start(location, FIRST).files.is_superseded
    assert start(location, SECOND).may_write()


def test_the_last_writer_owns_a_bucket_whose_markers_the_previous_release_could_not_delete(start):
    bucket = Bucket()
    for cluster in (FIRST, SECOND):
        markers.add_marker(bucket, cluster, DOMAIN)
    assert start(bucket, SECOND, {FIRST: 2, SECOND: 1}).files.is_superseded
    assert start(bucket, FIRST, {FIRST: 2, SECOND: 1}).may_write()
    assert Ownership.read(bucket, dict).is_held_by(FIRST)


@pytest.mark.parametrize("forbids_deletion", [False, True])
def test_a_recovered_cluster_replaces_its_predecessor_once(location, start, forbids_deletion):
    location = Bucket() if forbids_deletion else location
    recovered = recovered_id(bytes.fromhex(FIRST)).hex()
    assert start(location, FIRST).may_write()
    assert start(location, recovered).may_write()
    assert start(location, FIRST).files.is_superseded
    ownership = Ownership.read(location, dict)
    assert markers.take_over(location, ownership, ownership.plan_takeover(FIRST, 1), DOMAIN)
    assert start(location, recovered).files.is_superseded


def test_a_listing_that_lags_does_not_make_a_takeover_give_up(location, monkeypatch):
    monkeypatch.setattr(location, "list", lambda directory: ([], []))
    assert markers.take_over(location, Ownership(), Ownership().plan_takeover(FIRST, 1), DOMAIN)


class TestArchiver:
    @pytest.fixture
    def archiver(self, tmp_path, monkeypatch, settings):
        settings.ALLOWED_HOSTS = [DOMAIN]
        (tmp_path / "claim").touch()
        monkeypatch.setenv(CLAIM_FILE_VARIABLE, str(tmp_path / "claim"))
        return Machine(tmp_path, Bucket()).archiver

    def test_nothing_is_archived_before_the_markers_have_been_read(self, archiver):
        archiver._update_feed = lambda: None
        archiver._archive_new_entries()
        assert archiver._writer is None

    @pytest.mark.parametrize(
        ("archived_index", "polled_for_s", "is_recorded"),
        [(5, 0, True), (6, 0, False), (6, 30, True)],
    )
    def test_a_start_waits_while_the_archive_is_ahead(
        self, archiver, archived_index, polled_for_s, is_recorded
    ):
        archiver._renew_claim()
        archiver._report_comparison()
        assert archiver._claim.files.marked_at is None
        archiver._writer = SimpleNamespace(index=archived_index)
        archiver._feed.last_index = 5
        archiver._checked_timelines = ("checked",)
        archiver._first_polled_at = 0
        archiver._polled_at = polled_for_s
        archiver._report_comparison()
        assert bool(archiver._claim.files.marked_at) == is_recorded
