"""Decide whether a site is a legacy site, which is still hosted as in release 0.5.

Release 0.6 introduced the proxy, uv and cutovers without requiring a new setting. The same settings
can therefore describe either kind of site, and an upgrade must change neither. The decision is
based on the following, in order of precedence:

1. The settings, if they have `LEGACY` or a key that configures the proxy.
2. The releases on the machines. A new machine follows the others.
3. If all machines are empty, whether the settings could have been written for release 0.5.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TYPE_CHECKING

from django.conf import settings

from raftdjango.checks.web_server import needs_static_file_server
from raftdjango.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.remote.toolchain import Dependencies
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.settings.deploy import DeploySettings

PROXY_KEYS = frozenset(
    {
        "ACCESS_LOG",
        "ACME_URL",
        "BALANCER",
        "CADDY",
        "CDN",
        "DOMAINS",
        "HOLD_S",
        "MAX_UPLOAD_MB",
        "PROXY_PORT",
    }
)
ORIGINAL_KEYS = frozenset(
    {
        "CELERY",
        "CHECK_PATH",
        "DRAIN_S",
        "INCLUDE",
        "MIGRATE",
        "NAME",
        "PACKAGES",
        "PORT",
        "REQUIREMENTS",
        "SSH",
        "SSH_USER",
        "TIMEOUT_S",
        "WEB",
    }
)
"""The keys of `DEPLOY` in release 0.5."""
NOTICE = (
    "The site is hosted as in raftdjango 0.5. To get the proxy and cutovers, see "
    f"'{help_command('older-sites/convert-a-legacy-site')}'. To hide this message, set "
    "DEPLOY['LEGACY'] to True."
)


def read_choice(deploy: DeploySettings) -> bool | None:
    """Return whether `DEPLOY` asks for a legacy site, or None if it leaves the question open."""
    if deploy.legacy is None and PROXY_KEYS & deploy.given_keys:
        return False
    return deploy.legacy


def has_newer_settings(deploy: DeploySettings) -> bool:
    """Return whether the settings use a key of `DEPLOY` or a function that 0.5 did not have."""
    module = sys.modules.get(str(settings.SETTINGS_MODULE))
    return not deploy.given_keys <= ORIGINAL_KEYS or hasattr(module, "configure_production")


def suits_settings(deploy: DeploySettings) -> bool:
    """Return whether release 0.5 could have deployed a working site with these settings."""
    if has_newer_settings(deploy):
        return False
    is_asgi = getattr(settings, "ASGI_APPLICATION", None)
    return bool(deploy.web) or not (is_asgi or needs_static_file_server())


def is_legacy_site(states: Collection[MachineState], *, default: bool) -> bool:
    """Return whether the machines run a legacy site, or `default` if they have no release."""
    known = [state for state in states if state["is_legacy"] is not None]
    # A failed deploy may have started a raftnode, but only the web servers have had visitors.
    deciding = [state for state in known if state["has_web_server"]] or known
    # If only some machines have been converted, the deploy completes the conversion.
    return all(state["is_legacy"] for state in deciding) if deciding else default


def adapt_config(config: Config) -> Config:
    """Return the settings of a legacy site. Release 0.5 did not wait for a load balancer."""
    readmit_s = config.readmit_s if "READMIT_S" in config.given_keys else 0
    return replace(config, legacy=True, readmit_s=readmit_s)


def adapt_request(request: DeployRequest) -> DeployRequest:
    """Reduce migration hazards to warnings, unless the request is a rollback or a reversal."""
    if request.reverse_migrations or request.release:
        return request
    return replace(request, rolling=True, warn_only=True)


def adapt_dependencies(dependencies: Dependencies, python_version: str) -> Dependencies:
    """Return dependencies that a machine installs with its own Python and pip."""
    return {
        **dependencies,
        "python": python_version,
        "uv": "",
        "needs_pip": True,
        "tested_versions": {},
    }
