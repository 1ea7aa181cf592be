"""Which files in the archive and the backups belong to another site."""

import shutil
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from raftdjango.conf import DEFAULT_URL
from raftdjango.formats.archive import open_archive
from raftdjango.ops import site_locations
from raftdjango.ops.backups.manifest import TIME_FORMAT, short_id
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_locations import check_locations_are_own, find_occupants
from raftdjango.utils.files.locations import LocationError
from tests.support.archive.writing import START_MS, ArchivedDatabase

PRODUCTION = b"p" * 16
EARLIER = b"e" * 16
CURRENT = b"c" * 16
OWN_URL = "https://10.0.0.9:7001"
HOUR_MS = 3_600_000


class Site:
    """A machine of staging. Times are in hours."""

    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.database = directory / "db.sqlite3"
        self.use_locations("first")
        monkeypatch.setattr(site_locations, "get_settings", lambda: self.settings)
        monkeypatch.setattr(site_locations, "database_path", lambda alias: self.database)
        monkeypatch.setattr(
            site_locations, "open_archive", lambda group: open_archive(group, self.settings.archive)
        )

    def use_locations(self, name):
        archive, backups = (self.directory / f"{name}-{kind}" for kind in ("archive", "backups"))
        backups.mkdir()
        self.settings = SimpleNamespace(archive=archive, backups=backups, nodes={"n1": OWN_URL})

    def archive(self, cluster_id, start, end, *, local_name=None, url=OWN_URL):
        """Archive a cluster's entries. With `local_name`, this machine also has its database."""
        path = self.directory / cluster_id.hex()
        options = {"cluster_id": cluster_id, "time_ms": START_MS + start * HOUR_MS}
        with closing(ArchivedDatabase(self.settings.archive, path, **options)) as source:
            source.apply(None, time_ms=START_MS + end * HOUR_MS)
            source.connection.execute("UPDATE raftdjango_member SET url = ?", [url])
        if local_name:
            shutil.move(path, self.directory / local_name)

    def back_up(self, cluster_id, hour, writer="cluster"):
        time = datetime.fromtimestamp((START_MS + hour * HOUR_MS) / 1000, UTC)
        run = f"{time:{TIME_FORMAT}}-{writer}-{short_id(cluster_id)}"
        (self.settings.backups / f"default-{run}.sqlite3").touch()


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def occupied():
    return {(item["setting"], bytes.fromhex(item["cluster"])[:1]) for item in find_occupants()}


def test_a_copy_needs_locations_of_its_own(site):
    site.archive(PRODUCTION, 0, 1)
    site.back_up(PRODUCTION, 1)
    with pytest.raises(OperationAborted, match=r"ARCHIVE.*first-archive.*BACKUPS.*first-backups"):
        check_locations_are_own()
    assert [item["setting"] for item in find_occupants(["BACKUPS"])] == ["BACKUPS"]

    site.use_locations("second")
    check_locations_are_own()
    site.settings.archive = site.settings.backups = None
    check_locations_are_own()


@pytest.mark.parametrize("name", ["db.sqlite3", "db.sqlite3.set-aside-20270101-120000"])
def test_a_site_that_is_cloned_again_keeps_its_locations(site, name):
    site.archive(EARLIER, 0, 1)
    site.archive(CURRENT, 2, 3, local_name=name)
    site.back_up(EARLIER, 1)
    check_locations_are_own()


def test_a_cluster_that_writes_alongside_this_site_is_not_its_predecessor(site):
    site.archive(PRODUCTION, 0, 3)
    site.archive(CURRENT, 2, 4, local_name="db.sqlite3")
    assert occupied() == {("ARCHIVE", b"p")}


def test_an_own_archive_does_not_vouch_for_the_backups(site):
    site.archive(CURRENT, 2, 4, local_name="db.sqlite3")
    site.back_up(PRODUCTION, 1)
    site.back_up(EARLIER, 5, writer="manual")
    assert occupied() == {("BACKUPS", b"p")}
    site.back_up(CURRENT, 3)
    assert occupied() == set()


@pytest.mark.parametrize("own_url", [OWN_URL, DEFAULT_URL], ids=["cloned disk", "laptop"])
def test_a_copied_database_does_not_make_its_locations_own(site, own_url):
    site.archive(PRODUCTION, 0, 1, local_name="db.sqlite3", url="https://10.0.0.1:7001")
    site.settings.nodes = {"n1": own_url}
    with pytest.raises(OperationAborted, match="Nothing was changed"):
        check_locations_are_own()

    site.use_locations("second")
    site.archive(EARLIER, 0, 1)
    check_locations_are_own()


def test_a_laptop_recognizes_its_cluster_on_any_port(site):
    site.archive(CURRENT, 0, 1, local_name="db.sqlite3", url="http://127.0.0.1:40123")
    site.settings.nodes = {"n1": DEFAULT_URL}
    assert occupied() == set()


def test_an_unreadable_location_is_an_error(site, monkeypatch):
    def fail(group):
        raise LocationError("Access denied.")

    site.settings.archive.mkdir()
    monkeypatch.setattr(site_locations, "open_archive", fail)
    with pytest.raises(OperationAborted, match=r"cannot be checked.*Access denied"):
        check_locations_are_own()
