import itertools

import pytest

from tests.raftdjango.hosting.deploy.fleet import Fleet, SavedFleet
from tests.raftdjango.hosting.deploy.tiny_site import TinySite


@pytest.fixture
def site(tmp_path, monkeypatch):
    return TinySite(tmp_path, monkeypatch)


@pytest.fixture
def new_fleet(tmp_path, monkeypatch):
    numbers = itertools.count()
    return lambda size=3: Fleet(tmp_path / str(next(numbers)), monkeypatch, size)


@pytest.fixture(scope="session")
def saved_fleet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as monkeypatch:
        fleet = Fleet(tmp_path_factory.mktemp("deployed") / "fleet", monkeypatch, 3)
        fleet.deploy(1)
        return SavedFleet(fleet)


@pytest.fixture
def fleet(saved_fleet, monkeypatch):
    """Three machines that run version 1."""
    return saved_fleet.restore(monkeypatch)
