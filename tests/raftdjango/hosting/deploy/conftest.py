import itertools

import pytest

from tests.raftdjango.hosting.deploy.fleet import Fleet
from tests.raftdjango.hosting.deploy.tiny_site import TinySite


@pytest.fixture
def site(tmp_path, monkeypatch):
    return TinySite(tmp_path, monkeypatch)


@pytest.fixture
def new_fleet(tmp_path, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.production")
    numbers = itertools.count()
    return lambda size=3: Fleet(tmp_path / str(next(numbers)), monkeypatch, size)


@pytest.fixture
def fleet(new_fleet):
    """Three machines that run version 1."""
    fleet = new_fleet()
    fleet.deploy(1)
    return fleet
