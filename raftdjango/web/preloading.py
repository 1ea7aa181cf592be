"""Load the views before a web server forks, so that its workers share their memory.

Django otherwise imports the views and template tags at each worker's first request. In
cookiecutter-django, they take 12 MB per worker.
"""

from __future__ import annotations

from contextlib import suppress

from raftdjango.fileio.allocator import freeze_heap


def preload_views() -> None:
    """Import the URLconf and the template libraries, if that is possible at present."""
    # The project must be imported first, because it may select its settings or apply patches.
    from django.core.cache import close_caches
    from django.db import connections
    from django.template import engines
    from django.urls import get_resolver

    # A module may query a database that is unavailable. Each request then repeats the import and
    # reports the error, as it would without preloading.
    with suppress(Exception):
        _ = get_resolver().reverse_dict
        engines.all()
    # The workers must not share a connection that an import has opened.
    connections.close_all()
    close_caches()
    freeze_heap()
