"""Deployment checks for the production settings, including values left from development."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register
from django.urls import get_resolver

from raftdjango.integration.checks.email_settings import (
    DEVELOPMENT_BACKENDS,
    can_email_admins,
    default_backend,
    uses_default_mail_server,
)
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.middleware import find_middleware
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import EACH, OWN_TOOLS
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.settings.leftovers.findings import Finding

COOKIE_CONSEQUENCES = {
    "SESSION_COOKIE_DOMAIN": "nobody can log in",
    "CSRF_COOKIE_DOMAIN": "forms fail with status 403",
    "LANGUAGE_COOKIE_DOMAIN": "visitors cannot change the language",
}


@register(Tags.compatibility, deploy=True)
def check_production(**kwargs: Any) -> list[CheckMessage]:
    """Warn about recommended production settings that are missing (W051-W054)."""
    return list(_check_recommendations(LenientSettings(), list(django_settings.MIDDLEWARE or ())))


@register(Tags.compatibility, deploy=True)
def check_daily_backups(**kwargs: Any) -> list[CheckMessage]:
    """Warn if the cluster makes no daily backups (W047)."""
    if LenientSettings().raw.get("BACKUPS"):
        return []
    return [
        warning(
            "W047",
            "RAFTDJANGO['BACKUPS'] is not set, so no daily backups are made. Replication does not "
            "protect data that is deleted by mistake.",
            "Pass backups='s3://BUCKET' to configure_production(), or set BACKUPS to a directory "
            f"or storage (see '{help_command('guides/backups')}'). If you schedule backups "
            "yourself, you can silence this check.",
        )
    ]


@register(Tags.compatibility, deploy=True)
def check_email(**kwargs: Any) -> list[CheckMessage]:
    """Warn if alerts have no recipients (W048), or if email is not delivered (W049)."""
    messages = []
    # A monitoring token does not show that anyone is watching, because every deploy generates one.
    if not django_settings.ADMINS:
        messages.append(
            warning(
                "W048",
                "ADMINS is empty, so nobody gets an email when a machine or a backup fails.",
                "Pass alerts='you@example.com' to configure_production(), or set ADMINS. If "
                "another system alerts you, you can silence this check.",
            )
        )
    if (backend := default_backend()).startswith(DEVELOPMENT_BACKENDS):
        messages.append(
            warning(
                "W049",
                f"The email backend {backend} does not deliver email, so alerts and password "
                "reset links reach nobody.",
                "Pass mail='smtp://USER@HOST:587' to configure_production(), or configure "
                "another backend that delivers email.",
            )
        )
    elif deploy_settings().is_set and uses_default_mail_server():
        messages.append(
            warning(
                "W049",
                "Email is sent to localhost, but the deploy does not install a mail server. Alerts "
                "and password reset links may reach nobody.",
                "Pass mail='smtp://USER@HOST:587' to configure_production(). If every machine "
                "has its own mail server, you can silence this check.",
            )
        )
    return messages


def _check_recommendations(
    settings: LenientSettings, middleware: list[str]
) -> Iterator[CheckMessage]:
    if not settings.raw.get("ARCHIVE"):
        yield warning(
            "W051",
            "RAFTDJANGO['ARCHIVE'] is not set. If data is deleted by mistake or all disks fail, "
            "you will lose every write made since the last backup.",
            "Pass backups='s3://BUCKET' to configure_production(), or set ARCHIVE to a directory "
            "or storage that would survive the loss of the cluster's machines. "
            f"{see_help('guides/backups')}",
        )
    if not settings.raw.get("MONITORING_TOKEN") and not can_email_admins():
        yield warning(
            "W052",
            "Neither email alerts nor RAFTDJANGO['MONITORING_TOKEN'] are configured. Without "
            "monitoring, the failure of one machine can go unnoticed until a second failure "
            "causes an outage.",
            "Pass the arguments 'alerts' and 'mail' to configure_production(), or set ADMINS and "
            "an email backend. Unless you use the generated systemd units or 'raftdjango run', "
            f"also {OWN_TOOLS.instruction('alerts', node=EACH)}. Alternatively, set "
            f"MONITORING_TOKEN and use Prometheus (see '{help_command('guides/monitoring')}'). If "
            f"you monitor the cluster with '{OWN_TOOLS.command('status', '--check')}' "
            "instead, you can silence this check.",
        )
    if find_middleware(middleware, "ClusterErrorMiddleware") is None:
        yield warning(
            "W053",
            "ClusterErrorMiddleware is not in MIDDLEWARE. After a conflict or an uncertain "
            "commit, views will return HTTP 500, and clients will not know whether to retry.",
            "Call configure(globals()) after any line that sets MIDDLEWARE, or add "
            "'raftdjango.middleware.ClusterErrorMiddleware' near the beginning of MIDDLEWARE.",
        )
    if len(settings.nodes) == 1:
        return
    if find_middleware(middleware, "ReadYourWritesMiddleware") is None:
        yield warning(
            "W054",
            "ReadYourWritesMiddleware is not in MIDDLEWARE. On a replica, or under local() or "
            "bounded(), users may therefore not see their own changes.",
            "Call configure(globals()) after any line that sets MIDDLEWARE, or add "
            "'raftdjango.middleware.ReadYourWritesMiddleware' to MIDDLEWARE, directly after "
            "HealthCheckMiddleware. If your site uses neither replicas nor those levels, you can "
            "silence this check.",
        )


@register(Tags.compatibility, deploy=True)
def check_cookie_domains(**kwargs: Any) -> list[CheckMessage]:
    """Warn if browsers would reject a cookie on all of the site's domains (W067).

    This is not an error, because a project's middleware may change the domain of each cookie.
    """
    hosts = _site_hosts()
    messages = []
    for name, consequence in COOKIE_CONSEQUENCES.items():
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


@register(Tags.security, deploy=True)
def check_development_values(**kwargs: Any) -> list[CheckMessage]:
    """Report a development key and other leftovers in production (E043-E045, W050)."""
    module = getattr(settings, "SETTINGS_MODULE", None)
    if not module or not deploy_settings().is_set:
        return []
    from raftdjango.settings.leftovers.search import find_leftovers

    with suppress(Exception):  # Django's own checks report a broken URLconf.
        _ = get_resolver().url_patterns  # Import the views, because only imported code is searched.
    return [_leftover_message(finding) for finding in find_leftovers(module)]


def _leftover_message(finding: Finding) -> CheckMessage:
    match finding.kind:
        case "old key":
            return error("E043", finding.message, finding.advice)
        case "written key":
            return error("E044", finding.message, finding.advice)
        case "debug":
            return error("E045", finding.message, finding.advice)
    return warning("W050", finding.message, finding.advice)
