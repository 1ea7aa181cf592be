"""Checks the order of `MIDDLEWARE`."""

from __future__ import annotations

from typing import Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register
from django.utils.module_loading import import_string

from raftdjango.checks.messages import warning
from raftdjango.middleware import ReadYourWritesMiddleware, RetryMiddleware

MAY_USE_DATABASE = frozenset(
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
"""Django's own middleware that may use the database, also for sessions and caches. The check knows
nothing about other middleware.
"""
CSRF = "django.middleware.csrf.CsrfViewMiddleware"


@register(Tags.compatibility)
def check_middleware(**kwargs: Any) -> list[CheckMessage]:
    """Warn if `RetryMiddleware` is not last (W061), or `ReadYourWritesMiddleware` late (W062)."""
    names = list(django_settings.MIDDLEWARE or ())
    return [*_retry_is_last(names), *_read_your_writes_is_first(names)]


def _retry_is_last(names: list[str]) -> list[CheckMessage]:
    position = position_of(names, RetryMiddleware)
    if position is None or not (after := names[position + 1 :]):
        return []
    return [
        warning(
            "W061",
            f"{names[position]} is not the last of MIDDLEWARE. It runs {', '.join(after)} again "
            "with each view, and one of these may answer a conflict before the view can run "
            "again.",
            "Move it to the end of MIDDLEWARE.",
        )
    ]


def _read_your_writes_is_first(names: list[str]) -> list[CheckMessage]:
    position = position_of(names, ReadYourWritesMiddleware)
    if position is None:
        return []
    may_use_database = (
        MAY_USE_DATABASE | {CSRF} if django_settings.CSRF_USE_SESSIONS else MAY_USE_DATABASE
    )
    before = [name for name in names[:position] if name in may_use_database]
    if not before:
        return []
    return [
        warning(
            "W062",
            f"{names[position]} stands behind {', '.join(before)}, which may read older data than "
            "the user has written, and whose own writes the user's next request may not see.",
            "Move it to the beginning of MIDDLEWARE.",
        )
    ]


def position_of(names: list[str], kind: type) -> int | None:
    """Return the position of a middleware class or of a subclass in `names`, or None."""
    for position, name in enumerate(names):
        try:
            found = import_string(name)
        except Exception:  # noqa: S112 - Django reports it when it loads the middleware.
            continue
        if isinstance(found, type) and issubclass(found, kind):
            return position
    return None
