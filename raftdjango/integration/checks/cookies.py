"""A deployment check for cookies that are restricted to the domain of another site."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.integration.checks.messages import warning
from raftdjango.settings.deploy import deploy_settings

CONSEQUENCES = {
    "SESSION_COOKIE_DOMAIN": "nobody can log in",
    "CSRF_COOKIE_DOMAIN": "forms fail with status 403",
    "LANGUAGE_COOKIE_DOMAIN": "visitors cannot change the language",
}


@register(Tags.compatibility, deploy=True)
def check_cookie_domains(**kwargs: Any) -> list[CheckMessage]:
    """Warn if browsers would reject a cookie on all of the site's domains (W067).

    This is not an error, because a project's middleware may change the domain of each cookie.
    """
    hosts = _site_hosts()
    messages = []
    for name, consequence in CONSEQUENCES.items():
        domain = getattr(settings, name)
        if name == "CSRF_COOKIE_DOMAIN" and settings.CSRF_USE_SESSIONS:
            continue
        if hosts and domain and not any(_covers(str(domain), host) for host in hosts):
            messages.append(
                warning(
                    "W067",
                    f"{name} is {domain!r}, but the site is served at {hosts[0]}. Browsers "
                    f"reject a cookie for another domain, so {consequence}.",
                    f"Set {name} = None in the production settings, or set it to {hosts[0]!r} if "
                    "subdomains need the cookie too. If the value comes from an environment "
                    "variable, pass that variable to the deploy with --env instead.",
                )
            )
    return messages


def _site_hosts() -> list[str]:
    deploy = deploy_settings()
    if not deploy.is_set:
        return []
    # `configure_production()` lists the domain first. The other hosts may be for development.
    hosts = deploy.domains or settings.ALLOWED_HOSTS[:1]
    if not isinstance(hosts, list | tuple):
        return []
    return [str(host).removeprefix(".") for host in hosts if host != "*"]


def _covers(domain: str, host: str) -> bool:
    return f".{host}".lower().endswith(f".{domain.removeprefix('.')}".lower())
