"""`configure_production()`, which computes the settings of the servers."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.conf import global_settings
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import ENGINE, RESERVED_FOR
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.settings import containers
from raftdjango.settings.arguments import HOST, is_host_name, reject, settings_helper, string_list
from raftdjango.settings.backups import use_backups
from raftdjango.settings.data_paths import move_data, move_huey_queue
from raftdjango.settings.deploy import SITE_NAME
from raftdjango.settings.mail import add_admins, use_mail_server
from raftdjango.settings.missing_variables import is_for_remote_site
from raftdjango.settings.namespace import (
    BEFORE_FILE_SERVERS,
    add_middleware,
    editable,
    has_app,
)
from raftdjango.settings.proxy import use_cdn, use_proxy
from raftdjango.utils.advice import UPGRADE_STEPS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.settings.namespace import Namespace

ADDRESS = re.compile(rf"(?:(?P<scheme>https?)://)?(?P<host>{HOST})(?::(?P<port>[0-9]+))?/?")
RAFT_PORT = 7001
UNUSED_KEY = os.urandom(32).hex()
TLS_FILES = {"CA_FILE": "ca.crt", "CERT_FILE": "node.crt", "KEY_FILE": "node.key"}
WAGTAIL_PLACEHOLDER = re.compile(r"http://(example\.com|(localhost|127\.0\.0\.1)(:\d+)?)/?")
"""The `WAGTAILADMIN_BASE_URL` that `wagtail start` writes, or that of a development server."""

CONFIG_FUNCTION = "raftdjango.settings.log_files.dict_config"
HANDLER = "raftdjango.journal"
STREAM_HANDLER = "logging.StreamHandler"
LOGGERS = ("django.request", "django.security")
"""Configuring their parent, `django`, would remove its default handler that emails `ADMINS`."""


@settings_helper
def configure_production(
    settings: Namespace,
    /,
    *,
    name: str,
    domain: str | Sequence[str],
    machines: Mapping[str, str] | None = None,
    backups: str | os.PathLike[str] | None,
    alerts: str | Sequence[str] | None,
    mail: str | None = None,
    ssh_user: str | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    balancer: str | Sequence[str] | None = None,
    cdn: str | Sequence[str] | None = None,
    https: bool = True,
    proxy: bool = True,
    container: bool = False,
    jobs: Mapping[str, Mapping[str, str]] | None = None,
    processes: Mapping[str, str] | None = None,
    defaults: str = "0.9",
) -> None:
    """Turn a project's settings into the settings of a cluster in production.

    Call this function at the end of the production settings, and pass `globals()` as `settings`.
    """
    _check_defaults(defaults)
    _check_replicated(settings)
    settings["DEBUG"] = False
    _use_site(settings, name, ssh_user)
    settings["RAFTDJANGO"].setdefault("CLEAR_SESSIONS", True)
    _add_entries(settings, "jobs", jobs)
    _add_entries(settings, "processes", processes)
    if container:
        domain, https = containers.read_domain(domain, https=https)
        backups = containers.read_backups(settings, backups)
        machines = containers.read_machines(machines)
        data_dir = data_dir or containers.DATA_DIRECTORY
    _use_machines(settings, name, machines)
    _read_secrets(settings)
    hosts = _host_names(domain)
    _use_hosts(settings, hosts)
    _use_wagtail_url(settings, hosts[0], https=https)
    if container:
        containers.use_container(settings, balancer, https=https)
    else:
        _use_proxy(settings, hosts, balancer, https=https, proxy=proxy)
    use_cdn(settings, cdn)
    move_data(settings, _data_directory(name, data_dir))
    move_huey_queue(settings, _data_directory(name, data_dir), container=container)
    log_errors(settings)
    use_mail_server(settings, mail)
    if alerts is not None:
        add_admins(settings, alerts)
    if backups is not None:
        use_backups(settings, backups)
    if https:
        _require_https(settings)
    if has_app(settings, "django.contrib.staticfiles"):
        _use_static_files(settings, serve=container or not proxy)


def _check_defaults(defaults: object) -> None:
    if defaults != "0.9":
        raise ImproperlyConfigured(
            f"configure_production() does not support defaults={defaults!r}, because all sites "
            "have the same defaults. Remove the argument. To see which values change, read "
            f"{UPGRADE_STEPS}."
        )


def _use_proxy(
    settings: Namespace, hosts: list[str], balancer: object, *, https: bool, proxy: bool
) -> None:
    if proxy:
        use_proxy(settings, hosts, balancer, https=https)
    elif balancer is not None:
        raise ImproperlyConfigured(
            "The argument 'balancer' configures the proxy, so it has no effect with proxy=False. "
            "Remove one of the two arguments."
        )


def _check_replicated(settings: Namespace) -> None:
    engines = [
        config.get("ENGINE")
        for config in settings.get("DATABASES", {}).values()
        if RESERVED_FOR not in config
    ]
    if ENGINE not in engines or not has_app(settings, "raftdjango"):
        raise ImproperlyConfigured(
            "The project's database is not replicated. Call configure(globals()) before "
            "configure_production(), and after any line that sets DATABASES or INSTALLED_APPS."
        )


def _use_site(settings: Namespace, name: object, ssh_user: object) -> None:
    deploy = editable(settings, "RAFTDJANGO").setdefault("DEPLOY", {})
    if not isinstance(name, str) or not re.fullmatch(SITE_NAME, name):
        reject("name")
    deploy["NAME"] = name
    if ssh_user is not None:
        if not isinstance(ssh_user, str) or not re.fullmatch(r"\w[\w.-]*", ssh_user):
            reject("ssh_user")
        deploy["SSH_USER"] = ssh_user


def _add_entries(settings: Namespace, argument: str, entries: object) -> None:
    if entries is None:
        return
    if not isinstance(entries, Mapping):
        reject(argument)
    deploy = settings["RAFTDJANGO"]["DEPLOY"]
    deploy[argument.upper()] = {**deploy.get(argument.upper(), {}), **entries}


def _use_machines(settings: Namespace, name: str, machines: object) -> None:
    if not isinstance(machines, Mapping) or not machines:
        reject("machines")
    nodes = {node: _node_url(node, address) for node, address in machines.items()}
    if len(set(nodes.values())) < len(nodes):
        reject("machines")
    options = settings["RAFTDJANGO"]
    options["NODES"] = nodes
    # A project that names some of the files relies on the defaults of the others.
    has_own_files = not options.keys().isdisjoint(TLS_FILES)
    if not has_own_files and any(url.startswith("https:") for url in nodes.values()):
        options.update(_installed_tls_files(name))


def _installed_tls_files(name: str) -> dict[str, str]:
    """Return the files that exist. A node without them derives its certificate from the secret."""
    directory = SitePaths(name).tls_directory
    paths = {key: (directory / file).as_posix() for key, file in TLS_FILES.items()}
    return {key: path for key, path in paths.items() if os.path.exists(path)}  # noqa: PTH110


def _node_url(node: object, address: object) -> str:
    if not isinstance(node, str) or not isinstance(address, str):
        reject("machines")
    with suppress(ValueError):
        address = f"[{ipaddress.IPv6Address(address)}]"
    match = ADDRESS.fullmatch(address)
    if match is None:
        reject("machines")
    return f"{match['scheme'] or 'https'}://{match['host']}:{match['port'] or RAFT_PORT}"


def _read_secrets(settings: Namespace) -> None:
    # A project may already read its key from a variable of its own, such as `DJANGO_SECRET_KEY`.
    # Replacing that key would log out all users.
    key = settings.get("SECRET_KEY")
    if not key or key not in os.environ.values():
        # The variables are not set on the developer's computer, which also loads these settings.
        # A deploy signs nothing there, but apps such as Simple JWT read the key on import.
        default = UNUSED_KEY if is_for_remote_site() else ""
        settings["SECRET_KEY"] = os.environ.get("SECRET_KEY", default)
    options = settings["RAFTDJANGO"]
    options.setdefault("SECRET", os.environ.get("RAFTDJANGO_SECRET", ""))
    options.setdefault("MONITORING_TOKEN", os.environ.get("MONITORING_TOKEN", ""))


def _host_names(domain: object) -> list[str]:
    hosts = [name.lower().removesuffix(".") for name in string_list("domain", domain)]
    if not hosts or not all(map(is_host_name, hosts)):
        reject("domain")
    return hosts


def _use_hosts(settings: Namespace, hosts: list[str]) -> None:
    # The domain comes first, because the deploy requests a page from the first host.
    others = [host for host in settings.get("ALLOWED_HOSTS", ()) if host not in {"*", *hosts}]
    settings["ALLOWED_HOSTS"] = [*hosts, *others]
    # Mail servers reject Django's default senders, which are at `localhost`.
    mail_domain = hosts[0].removeprefix(".").removeprefix("www.")
    # The settings are empty if the project reads them from variables that are not set.
    sender = settings.get("DEFAULT_FROM_EMAIL") or f"webmaster@{mail_domain}"
    settings["DEFAULT_FROM_EMAIL"] = sender
    settings["SERVER_EMAIL"] = settings.get("SERVER_EMAIL") or sender


def _use_wagtail_url(settings: Namespace, host: str, *, https: bool) -> None:
    # Wagtail builds the links in its emails from this setting. With the placeholder, a password
    # reset link would send the user and the reset token to another site.
    url = settings.get("WAGTAILADMIN_BASE_URL")
    if WAGTAIL_PLACEHOLDER.fullmatch(str(url)) or (not url and has_app(settings, "wagtail.admin")):
        scheme = "https" if https else "http"
        settings["WAGTAILADMIN_BASE_URL"] = f"{scheme}://{host.removeprefix('.')}"


def _data_directory(name: str, data_dir: object) -> Path:
    if data_dir is None:
        return SitePaths(name).data_directory
    if not isinstance(data_dir, str | os.PathLike) or not Path(data_dir).root:
        reject("data_dir")
    return Path(data_dir)


def _require_https(settings: Namespace) -> None:
    settings.setdefault("SECURE_PROXY_SSL_HEADER", ("HTTP_X_FORWARDED_PROTO", "https"))
    settings.setdefault("SECURE_SSL_REDIRECT", True)
    # Projects often derive these settings from the value that `DEBUG` has in development.
    settings["SESSION_COOKIE_SECURE"] = True
    settings["CSRF_COOKIE_SECURE"] = True


def _use_static_files(settings: Namespace, *, serve: bool) -> None:
    backend = settings["STORAGES"].get("staticfiles", {}).get("BACKEND", "")
    if backend.startswith("storages.") or urlsplit(settings.get("STATIC_URL") or "").netloc:
        return
    # Each release has its own static files, so they stay in the checkout.
    if not settings.get("STATIC_ROOT") and "BASE_DIR" in settings:
        settings["STATIC_ROOT"] = Path(str(settings["BASE_DIR"]), "staticfiles")
    if serve:
        path = "whitenoise.middleware.WhiteNoiseMiddleware"
        add_middleware(settings, path, after=BEFORE_FILE_SERVERS)


def log_errors(settings: Namespace) -> None:
    """Add a handler to each of `LOGGERS` whose records don't reach a stream already.

    Without `DEBUG`, Django only emails these errors. Loggers outside Django need no handler,
    because Python prints their warnings and errors by default.
    """
    default_function = global_settings.LOGGING_CONFIG
    if settings.get("LOGGING_CONFIG", default_function) not in {default_function, CONFIG_FUNCTION}:
        return  # The project sets up logging itself, so `LOGGING` may have any format.
    settings["LOGGING_CONFIG"] = CONFIG_FUNCTION
    config = editable(settings, "LOGGING")
    if not config:
        config.update(version=1, disable_existing_loggers=False)
    handlers = config.setdefault("handlers", {})
    for name in LOGGERS:
        # Naming the logger also exempts it from `disable_existing_loggers`.
        logger = config.setdefault("loggers", {}).setdefault(name, {})
        if not any(_prints(handlers.get(handler, {})) for handler in _handlers_of(config, name)):
            handlers[HANDLER] = {"class": STREAM_HANDLER}
            logger["handlers"] = [*logger.get("handlers", ()), HANDLER]


def _handlers_of(config: dict[str, Any], name: str) -> list[str]:
    loggers = config["loggers"]
    root = config.get("root") or loggers.get("") or loggers.get("root", {})
    handlers: list[str] = []
    for logger in (loggers[name], loggers.get("django", {}), root):
        handlers += logger.get("handlers", ())
        if not logger.get("propagate", True):
            break
    return handlers


def _prints(handler: dict[str, Any]) -> bool:
    # A filter may discard every record, as `RequireDebugTrue` does.
    return handler.get("class") == STREAM_HANDLER and not handler.get("filters")
