"""A fixture for the rules that apply to both `ReplicatedCache` and Django's `DatabaseCache`."""

import pytest
from django.core.cache import caches
from django.core.management import call_command

from raftdjango.formats.system_tables.cache import CACHE_TABLES, SCHEMA
from tests.support.flushing import create_tables, drop_tables

CACHES = {
    "ReplicatedCache": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "default"},
    "DatabaseCache": {
        "BACKEND": "django.core.cache.backends.db.DatabaseCache",
        "LOCATION": "django_cache",
    },
}


@pytest.fixture(params=CACHES)
def either_cache(request, settings, transactional_db):
    """A cache that shares the default database with the models. Its key "price" has the value 1."""
    settings.CACHES = {"default": CACHES[request.param]}
    if request.param == "DatabaseCache":
        call_command("createcachetable")
    else:
        create_tables(*SCHEMA)
    caches["default"].set("price", 1)
    yield caches["default"]
    drop_tables(*CACHE_TABLES, "django_cache")
