import warnings

from django.apps import AppConfig
from django.core import checks
from django.core.cache import cache
from django.db.models.signals import post_migrate

from raftdjango.conf import extra_aliases


def check_cache(**kwargs):
    cache.set("checked", 1)
    return []


def reject_reserved_database(using, **kwargs):
    assert using not in extra_aliases()


class GalleryConfig(AppConfig):
    name = "gallery"

    def ready(self):
        checks.register(check_cache)
        post_migrate.connect(reject_reserved_database)
        with warnings.catch_warnings(action="ignore"):  # Django discourages queries here.
            cache.set("ready", 1)
