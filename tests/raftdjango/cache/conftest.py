import pytest
from django.core.cache import caches

from raftdjango.cache import tables
from raftdjango.formats.system_tables.cache import CACHE_TABLES, SCHEMA
from tests.support.flushing import create_tables, drop_tables

BACKEND = "raftdjango.cache.ReplicatedCache"


@pytest.fixture
def cache(settings):
    """The default cache, in the database "other". The cache "small" shares that database."""
    settings.CACHES = {
        "default": {"BACKEND": BACKEND, "LOCATION": "other"},
        "small": {
            "BACKEND": BACKEND,
            "LOCATION": "other",
            "OPTIONS": {"NAMESPACE": "small", "MAX_BYTES": 65536},
        },
    }
    return caches["default"]


@pytest.fixture
def leave_no_tables(transactional_db):
    yield
    drop_tables(*CACHE_TABLES, using="other")


@pytest.fixture
def cache_tables(leave_no_tables):
    """Create the tables, which is quicker than having the cache's first write create them."""
    create_tables(*SCHEMA, using="other")


class Clock:
    seconds = 1_000_000.0

    def time(self):
        return self.seconds


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(tables, "time", clock)
    return clock
