"""The rarer cases of the check. See also tests/system/cluster/test_guarded_migrate.py."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftdjango.hosting import earlier_site
from raftdjango.hosting.deploy.cluster import ARCHIVE_HAS_THE_SITE
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import LocationError

pytestmark = pytest.mark.extended

HEALTHY = {"health": {"problems": []}}
WARNING = {"health": {"problems": [{"code": ARCHIVE_HAS_THE_SITE, "text": "Restore it."}]}}


@pytest.fixture
def site(monkeypatch):
    """A site that has tables, and whose archive is unreachable."""
    mocks = {
        "get_settings": lambda: SimpleNamespace(archive="/archive", backups=None),
        "migration_times": Mock(return_value=[]),
        "cluster_state": Mock(return_value=None),
        "open_archive": Mock(side_effect=LocationError("Permission denied.")),
        "backed_up_aliases": lambda: ["default"],
        "get_status": Mock(return_value=HEALTHY),
        "polling": Mock(return_value=range(2)),
    }
    for name, mock in mocks.items():
        monkeypatch.setattr(earlier_site, name, mock)
    return SimpleNamespace(**mocks)


def test_unreachable_archive_stops_only_an_empty_cluster(site):
    earlier_site.check_is_restored()
    site.migration_times.return_value = None
    with pytest.raises(OperationAborted, match=r"cannot be checked.*Permission denied"):
        earlier_site.check_is_restored()


def test_warning_of_the_raftnodes_counts_unless_it_is_withdrawn(site):
    site.get_status.side_effect = [WARNING, HEALTHY, WARNING, WARNING]
    earlier_site.check_is_restored()
    with pytest.raises(OperationAborted, match="Restore it"):
        earlier_site.check_is_restored()


def test_a_deployed_site_is_restored_from_the_operators_computer(site, monkeypatch):
    site.migration_times.return_value = None
    monkeypatch.setattr(earlier_site, "_archive_has_site", lambda: True)
    with pytest.raises(OperationAborted, match="raftctl restore latest"):
        earlier_site.check_is_restored()
    monkeypatch.setattr("raftdjango.utils.advice.is_deployed_machine", lambda: True)
    with pytest.raises(OperationAborted, match=r"'raftdjango restore --site \S+ latest'"):
        earlier_site.check_is_restored()
