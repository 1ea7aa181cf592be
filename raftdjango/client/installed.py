"""The check that a project which uses the engine also has raftdjango in INSTALLED_APPS."""

from __future__ import annotations

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from raftdjango.client.registry import has_custom_clients
from raftdjango.conf import ENGINE


def check_installed(alias: str) -> None:
    """Raise `ImproperlyConfigured` if the raftdjango application is not installed.

    Its commands, checks and admin page would be missing. This cannot be a system check, because
    Django runs only the checks of installed applications. A process with custom clients talks to
    no raftnode and does not need the application.
    """
    if has_custom_clients() or not apps.apps_ready or apps.is_installed("raftdjango"):
        return
    raise ImproperlyConfigured(
        f"DATABASES[{alias!r}] has the engine {ENGINE!r}, but 'raftdjango' is not in "
        'INSTALLED_APPS. Add it: INSTALLED_APPS += ["rest_framework", "raftdjango"]'
    )
