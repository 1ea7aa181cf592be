"""The keys, types and defaults of `RAFTDJANGO["DEPLOY"]`, and the only reader of that setting.

Reading never fails, because the system checks and a running site must survive a mistake in the
setting. An invalid value is replaced with the default and listed in `errors`. The commands that act
on the setting reject those errors through `hosting/deploy/config.py`.
"""

# ruff: noqa: RUF009  # The function `_key()` returns a field.

from __future__ import annotations

import difflib
import ipaddress
import re
from copy import copy
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from django.conf import settings

from raftdjango.settings.proxy import DOMAIN_PATTERN
from raftdjango.utils.advice import REMOVAL_ADVICE
from raftdjango.utils.sizing import AUTO, PROCESSES_MAX, WEB_WORKERS_MIN

if TYPE_CHECKING:
    from collections.abc import Callable

LETS_ENCRYPT_URL = "https://acme-v02.api.letsencrypt.org/directory"
SITE_NAME = r"[a-z][a-z0-9_-]{0,30}"


def _matches(pattern: str) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, str) and bool(re.fullmatch(pattern, value, re.ASCII))


def _is_integer_between(minimum: int, maximum: int) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and minimum <= value <= maximum


def _is_list_of(is_valid: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, list | tuple) and all(map(is_valid, value))


def _is_dictionary_of(is_valid: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, dict) and all(map(is_valid, value.values()))


def _is_network(value: Any) -> bool:
    try:
        ipaddress.ip_network(value, strict=False)
    except ValueError:
        return False
    # An IPv6 zone may contain any text.
    return isinstance(value, str) and "%" not in value


def _is_header_networks(value: Any) -> bool:
    has_networks = _is_dictionary_of(_is_list_of(_is_network))
    return has_networks(value) and all(map(_matches(r"[A-Za-z0-9-]+"), value))


def _is_caddy(value: Any) -> bool:
    if not isinstance(value, dict):
        return value in ("pinned", "system")
    patterns = {
        "url": r"https?://([\w.:/%~+?&=\[\]-]|\{version\}|\{arch\})+",
        "sha512": r"[0-9a-f]{128}",
    }
    return "url" in value and all(
        key in patterns and _matches(patterns[key])(text) for key, text in value.items()
    )


def _is_job(value: object) -> bool:
    return (
        isinstance(value, dict)
        and value.keys() == {"schedule", "command"}
        and all(isinstance(text, str) for text in value.values())
    )


_is_text = _matches(r"[^\x00\n]+")
_PORT = (_is_integer_between(1024, 65535), "a port number from 1024 to 65535")
_PROCESS_COUNT = (
    lambda value: value == AUTO or _is_integer_between(1, 256)(value),
    'a number of processes from 1 to 256, or "auto"',
)


def _key(default: object, is_valid: Callable[[Any], bool], hint: str) -> Any:
    """Declare a key. The hint completes the sentence "The value must be ..."."""
    return field(default_factory=lambda: copy(default), metadata={"rule": (is_valid, hint)})


def _list(is_valid_item: Callable[[Any], bool], hint: str) -> Any:
    return _key([], _is_list_of(is_valid_item), hint)


def _flag(*, default: bool | None) -> Any:
    return _key(default, lambda value: isinstance(value, bool), "True or False")


@dataclass(frozen=True, kw_only=True)
class DeploySettings:
    """`RAFTDJANGO["DEPLOY"]` with its defaults. The keys are in lowercase."""

    is_set: bool = False
    """Whether the settings have a `DEPLOY` dictionary at all."""
    given_keys: frozenset[str] = frozenset()
    """The keys in that dictionary, whether or not they are valid."""
    errors: dict[str, str] = field(default_factory=dict)
    """The error message for each key that is unknown or has an invalid value."""

    name: str = _key(
        "",
        _matches(SITE_NAME),
        "a valid user name: up to 31 lowercase letters, digits, hyphens and underscores",
    )
    ssh_user: str = _key("", _is_text, "a user name")
    ssh: dict[str, str] = _key(
        {}, _is_dictionary_of(_is_text), 'a dictionary such as {"n1": "admin@203.0.113.1:22"}'
    )
    requirements: str = _key("", _is_text, "a string with a path relative to manage.py")
    include: list[str] = _list(_is_text, "a list of strings with paths")
    optional_files: list[str] = _list(_is_text, "a list of strings with paths or patterns")
    build: list[str] = _list(_is_text, 'a list such as ["manage.py compilemessages"]')
    packages: list[str] = _list(
        _matches(r"[a-z0-9][a-z0-9+.-]*[a-z0-9+]"), "a list of Debian package names"
    )
    legacy: bool = _flag(default=False)
    """False in the sites that were converted from the hosting of 0.5. A deploy rejects True."""
    container: bool = _flag(default=False)
    web: str = _key("", _is_text, "a command line")
    celery: str = _key("", _is_text, "the value for 'celery -A'")
    jobs: dict[str, dict[str, str]] = _key(
        {},
        _is_dictionary_of(_is_job),
        'a dictionary such as {"report": {"schedule": "0 2 * * *", "command": "manage.py report"}}',
    )
    processes: dict[str, str] = _key(
        {}, _is_dictionary_of(_is_text), 'a dictionary such as {"chat": "manage.py runworker chat"}'
    )
    pause_workers: bool | list[str] = _key(
        True,  # noqa: FBT003
        lambda value: isinstance(value, bool) or _is_list_of(_is_text)(value),
        "True, False, or a list of names in PROCESSES",
    )
    external: list[str] = _list(
        _matches(r"worker|beat|queue:.+"), 'a list whose items are "worker", "beat" or "queue:NAME"'
    )
    stop_timeout_s: int = _key(
        900, _is_integer_between(10, 86400), "a whole number of seconds from 10 to 86400"
    )
    port: int = _key(8000, *_PORT)
    proxy_port: int = _key(7002, *_PORT)
    caddy: str | dict[str, str] = _key(
        "pinned",
        _is_caddy,
        '"pinned", "system", or a dictionary with the "url" of an archive and, optionally, its '
        '"sha512" in lowercase hexadecimal',
    )
    domains: list[str] = _list(
        _matches(DOMAIN_PATTERN),
        'a list of lowercase ASCII domain names without wildcards, such as ["www.example.com"]',
    )
    acme_url: str = _key(
        LETS_ENCRYPT_URL,
        _matches(r"https://[\w.:/%~\[\]-]+"),
        "the https:// URL of an ACME directory",
    )
    cdn: list[str] = _list(
        _is_network, 'a list of IP addresses or networks, such as ["192.0.2.0/24"]'
    )
    balancer: list[str] | None = _key(
        None,
        _is_list_of(_is_network),
        'a list of IP addresses or networks, such as ["10.0.0.0/24"]',
    )
    client_ip_headers: dict[str, list[str]] = _key(
        {},
        _is_header_networks,
        'a dictionary of header names and networks, such as {"X-Real-IP": ["10.0.0.0/24"]}',
    )
    workers: int | str = _key(AUTO, *_PROCESS_COUNT)
    celery_concurrency: int | str = _key(AUTO, *_PROCESS_COUNT)
    max_auto_workers: int = _key(
        PROCESSES_MAX,
        _is_integer_between(WEB_WORKERS_MIN, 256),
        f"a number of processes from {WEB_WORKERS_MIN} to 256",
    )
    max_upload_mb: int = _key(25, _is_integer_between(1, 10**9), "a whole number of megabytes")
    readmit_s: int = _key(180, _is_integer_between(0, 3600), "a whole number of seconds up to 3600")
    access_log: bool = _flag(default=True)
    drain_s: int = _key(10, _is_integer_between(0, 600), "a whole number of seconds up to 600")
    hold_s: int = _key(20, _is_integer_between(1, 600), "a whole number of seconds from 1 to 600")
    finish_s: int = _key(10, _is_integer_between(1, 60), "a whole number of seconds from 1 to 60")
    timeout_s: int = _key(
        300, _is_integer_between(1, 86400), "a whole number of seconds up to 86400"
    )
    check_path: str = _key("/", _matches(r"/[!-~]*"), "a percent-encoded path that begins with /")
    migrate: list[str] = _key(["default"], _is_list_of(_is_text), "a list of aliases in DATABASES")

    @property
    def requires_proxy(self) -> bool:
        """Whether the settings have a key that only the proxy can honor."""
        return not self.container and not self.given_keys.isdisjoint({"DOMAINS", "BALANCER"})


RULES = {key.name.upper(): key.metadata["rule"] for key in fields(DeploySettings) if key.metadata}
DEFAULTS = DeploySettings()
REMOVED_DEPLOY_KEYS = frozenset({"PAUSE_SKIPPED", "SITE_CHECKS", "STRICT_FILES", "STRICT_SETTINGS"})


def deploy_settings() -> DeploySettings:
    """Return the `DEPLOY` of the current project. A settings module must not call this function."""
    return parse_deploy(getattr(settings, "RAFTDJANGO", None))


def parse_deploy(options: object) -> DeploySettings:
    """Return the `DEPLOY` in the given value of the `RAFTDJANGO` setting."""
    values = options.get("DEPLOY") if isinstance(options, dict) else None
    if not isinstance(values, dict):
        return DeploySettings()
    errors = {key: error for key, value in values.items() if (error := _find_error(key, value))}
    valid = {key.lower(): value for key, value in values.items() if key not in errors}
    return DeploySettings(is_set=True, given_keys=frozenset(values), errors=errors, **valid)


def _find_error(key: str, value: object) -> str | None:
    if key in RULES:
        is_valid, hint = RULES[key]
        return None if is_valid(value) else f"DEPLOY[{key!r}] must be {hint}."
    if key in REMOVED_DEPLOY_KEYS:
        return f"DEPLOY[{key!r}] has been removed. {REMOVAL_ADVICE}"
    suggestions = difflib.get_close_matches(str(key).upper(), RULES, n=1)
    hint = (
        f"Did you mean {suggestions[0]}?" if suggestions else f"Valid keys are: {', '.join(RULES)}."
    )
    return f"RAFTDJANGO['DEPLOY'] has an unknown key: {key!r}. {hint}"
