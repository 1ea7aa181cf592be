"""System checks for the order of `MIDDLEWARE`."""

from __future__ import annotations

from typing import Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.backend_classes import class_paths
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level

DATABASE_MIDDLEWARE = frozenset(
    {
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.auth.middleware.LoginRequiredMiddleware",
        "django.contrib.auth.middleware.PersistentRemoteUserMiddleware",
        "django.contrib.auth.middleware.RemoteUserMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.sites.middleware.CurrentSiteMiddleware",
        "django.middleware.cache.CacheMiddleware",
        "django.middleware.cache.FetchFromCacheMiddleware",
        "django.middleware.cache.UpdateCacheMiddleware",
    }
)
"""Built-in Django middleware that may query the database, including through sessions or caches.

Third-party middleware is not checked.
"""
CSRF_MIDDLEWARE = "django.middleware.csrf.CsrfViewMiddleware"


@register_by_level(Tags.compatibility, SERVER_CHECKS)
def check_middleware(**kwargs: Any) -> list[CheckMessage]:
    """Check the positions of `RetryMiddleware` (W061) and `ReadYourWritesMiddleware` (W062)."""
    paths = list(django_settings.MIDDLEWARE or ())
    return [*_check_retry_position(paths), *_check_read_your_writes_position(paths)]


def _check_retry_position(paths: list[str]) -> list[CheckMessage]:
    position = find_middleware(paths, "RetryMiddleware")
    if position is None:
        return []
    later_paths = paths[position + 1 :]
    if not later_paths:
        return []
    return [
        error(
            "W061",
            f"{paths[position]} is not the last entry in MIDDLEWARE. The middleware listed after "
            f"it ({', '.join(later_paths)}) runs again on every retry, and may turn a conflict "
            "into a response before the view can be retried.",
            "Move RetryMiddleware to the end of MIDDLEWARE.",
        )
    ]


def _check_read_your_writes_position(paths: list[str]) -> list[CheckMessage]:
    position = find_middleware(paths, "ReadYourWritesMiddleware")
    if position is None:
        return []
    may_use_database = DATABASE_MIDDLEWARE
    if django_settings.CSRF_USE_SESSIONS:
        may_use_database = DATABASE_MIDDLEWARE | {CSRF_MIDDLEWARE}
    earlier_paths = [path for path in paths[:position] if path in may_use_database]
    if not earlier_paths:
        return []
    return [
        warning(
            "W062",
            f"{paths[position]} is listed after middleware that may use the database "
            f"({', '.join(earlier_paths)}). On a replica or under local(), that middleware may "
            "read stale data, and its writes may not be visible to the user's next request.",
            "Move ReadYourWritesMiddleware to the beginning of MIDDLEWARE, after "
            "HealthCheckMiddleware if you use it.",
        )
    ]


def find_middleware(paths: list[str], class_name: str) -> int | None:
    """Return the index of one of raftdjango's middleware classes, or of a subclass, in `paths`.

    Return None if it is absent. The class is given by name, so that an absent one is not imported.
    """
    for position, path in enumerate(paths):
        for class_path in class_paths(path):
            module, _, name = class_path.rpartition(".")
            if name == class_name and module.startswith("raftdjango.middleware."):
                return position
    return None
