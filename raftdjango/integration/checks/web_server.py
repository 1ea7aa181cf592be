"""Deployment checks for what the web server must serve: the health URL and static files."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage
from django.utils.module_loading import import_string

from raftdjango.integration.checks.messages import warning
from raftdjango.integration.checks.middleware import find_middleware
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import OWN_TOOLS

STATIC_FILE_PACKAGES = frozenset({"whitenoise", "servestatic"})
"""The packages whose middleware serves static files."""


@register(Tags.compatibility, deploy=True)
def check_health_url(**kwargs: Any) -> list[CheckMessage]:
    """Warn if `HealthCheckMiddleware` is missing (W058) or is not first (W063)."""
    paths = list(settings.MIDDLEWARE or ())
    position = find_middleware(paths, "HealthCheckMiddleware")
    if position is None:
        return [
            warning(
                "W058",
                "HealthCheckMiddleware is not in MIDDLEWARE. A load balancer cannot use "
                "/raft/health to avoid a machine that is not ready or is about to restart.",
                "Call configure_production() after any line that sets MIDDLEWARE, or add "
                "'raftdjango.middleware.HealthCheckMiddleware' as the first entry.",
            )
        ]
    if position > 0:
        return [
            warning(
                "W063",
                f"{paths[position]} is not the first entry in MIDDLEWARE. The middleware listed "
                f"before it ({', '.join(paths[:position])}) may redirect, reject or delay the "
                "load balancer's health checks.",
                "Move HealthCheckMiddleware to the beginning of MIDDLEWARE.",
            )
        ]
    return []


@register(Tags.compatibility, deploy=True)
def check_static_files(**kwargs: Any) -> list[CheckMessage]:
    """Warn if the settings do not show that anything serves static files (W059)."""
    if (settings.STATIC_ROOT and _has_proxy()) or not _needs_static_file_server():
        return []
    return [
        warning(
            "W059",
            "Nothing appears to serve static files in production. Without them, the admin's "
            "cluster page is unusable.",
            "Set STATIC_ROOT. If the site runs without raftdjango's proxy, also install "
            "WhiteNoise, add 'whitenoise.middleware.WhiteNoiseMiddleware' to MIDDLEWARE, and run "
            f"'{OWN_TOOLS.command('manage', 'collectstatic')}'. If another server, such as nginx, "
            "serves STATIC_URL, you can silence this check.",
        )
    ]


def _needs_static_file_server() -> bool:
    """Return whether the project has static files that neither middleware nor a bucket serves."""
    if not apps.is_installed("django.contrib.staticfiles") or _has_remote_static_files():
        return False
    has_files = settings.STATIC_ROOT or getattr(settings, "WHITENOISE_USE_FINDERS", False)
    return not (has_files and any(map(_serves_static_files, settings.MIDDLEWARE or ())))


def _has_proxy() -> bool:
    deploy = deploy_settings()
    if deploy.web or deploy.container:
        return False
    return bool(deploy.name) or deploy.requires_proxy


def _has_remote_static_files() -> bool:
    if urlsplit(str(settings.STATIC_URL or "")).netloc:
        return True
    try:
        storage_class = import_string(settings.STORAGES["staticfiles"]["BACKEND"])
    except Exception:  # Django reports the error when the storage is used.
        return False
    return isinstance(storage_class, type) and not issubclass(storage_class, FileSystemStorage)


def _serves_static_files(path: str) -> bool:
    try:
        middleware = import_string(path)
    except Exception:  # Django reports the error when it loads the middleware.
        return False
    bases = getattr(middleware, "__mro__", ())
    return any(base.__module__.partition(".")[0] in STATIC_FILE_PACKAGES for base in bases)
