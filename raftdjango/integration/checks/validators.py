"""Validators for individual values in the `RAFTDJANGO` setting."""

from __future__ import annotations

import ipaddress
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from raftdjango.backends.node_client.consistency_levels import LEVEL_SYNTAX, parse_level

if TYPE_CHECKING:
    from collections.abc import Callable
    from urllib.parse import SplitResult

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
NAME_RULE = (
    "1 to 64 letters, digits, underscores, hyphens or periods, starting with a letter or digit"
)
TOKEN_PATTERN = re.compile(r"[!-~]{16,}")
MIB = 1024 * 1024


class Validator(NamedTuple):
    """The validation rule for one key of the `RAFTDJANGO` setting."""

    is_valid: Callable[[Any], bool]
    hint: str
    """The hint that is shown when the value is invalid."""


def _is_integer_between(minimum: int, maximum: int) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and minimum <= value <= maximum


def _is_number(value: Any) -> bool:
    return type(value) in {int, float}


def _is_string(value: Any) -> bool:
    return isinstance(value, str)


def _is_path(value: Any) -> bool:
    return isinstance(value, str | Path)


def _is_secret_list(value: Any) -> bool:
    if not isinstance(value, list | tuple):
        return False
    return all(isinstance(secret, str) and secret for secret in value)


def _is_empty_or_file(value: Any) -> bool:
    # Use `os.path.isfile()` because `Path.is_file()` raises if the directory is inaccessible.
    return value == "" or (_is_path(value) and os.path.isfile(value))  # noqa: PTH113


def _is_consistency_level(value: Any) -> bool:
    try:
        parse_level(value)
    except (ValueError, TypeError, AttributeError):
        return False
    return True


VALIDATORS: dict[str, Validator] = {
    "NODE_ID": Validator(
        lambda value: _is_string(value) and bool(NAME_PATTERN.fullmatch(value)),
        f"A node id must consist of {NAME_RULE}.",
    ),
    "NODES": Validator(
        lambda value: isinstance(value, dict),
        'The value must be a dictionary, such as {"n1": "http://10.0.0.1:7001"}.',
    ),
    "LISTEN": Validator(_is_string, 'The value must be a string, such as "0.0.0.0:7001".'),
    "SECRET": Validator(_is_string, "The value must be a string."),
    "SECRET_FALLBACKS": Validator(
        _is_secret_list, "The value must be a list of non-empty strings."
    ),
    "CA_FILE": Validator(
        _is_empty_or_file,
        "The value must be the path to a certificate file. Check that the file exists on this "
        "machine and that the current user has permission to access its directory.",
    ),
    # The certificate and key files are not required to exist here because only the raftnode reads
    # them. The raftnode refuses to start if they are missing.
    "CERT_FILE": Validator(_is_path, "The value must be a path."),
    "KEY_FILE": Validator(_is_path, "The value must be a path."),
    "MONITORING_TOKEN": Validator(
        lambda value: value == "" or (_is_string(value) and bool(TOKEN_PATTERN.fullmatch(value))),
        "The value must be a random string of at least 16 ASCII characters, without spaces.",
    ),
    "DATA_DIR": Validator(
        lambda value: _is_path(value) and str(value) != "", "The value must be a path."
    ),
    "COMMIT_TIMEOUT_S": Validator(
        lambda value: _is_number(value) and 0 < value <= 3600,
        "The value must be a positive number of seconds, no greater than 3600.",
    ),
    "ELECTION_TIMEOUT_MS": Validator(
        _is_integer_between(10, 600_000),
        "The value must be an integer between 10 and 600000 (milliseconds).",
    ),
    "HEARTBEAT_MS": Validator(
        _is_integer_between(1, 600_000),
        "The value must be an integer between 1 and 600000 (milliseconds).",
    ),
    "TRANSACTION_BYTES_MAX": Validator(
        _is_integer_between(64 * 1024, 1024 * MIB),
        "The value must be an integer between 65536 and 1073741824 (bytes).",
    ),
    "KEEP_LOCK": Validator(lambda value: type(value) is bool, "The value must be True or False."),
    "DEFAULT_CONSISTENCY": Validator(_is_consistency_level, f"The value must be {LEVEL_SYNTAX}."),
    "VERIFY_HOURS": Validator(
        lambda value: _is_number(value) and 0 <= value <= 8784,
        "The value must be a number of hours between 0 and 8784.",
    ),
    "CLEAR_SESSIONS": Validator(
        lambda value: type(value) is bool, "The value must be True or False."
    ),
    "AUTO_RESYNC": Validator(lambda value: type(value) is bool, "The value must be True or False."),
    "ARCHIVE": Validator(
        _is_path, "The value must be the path to a directory or an alias in STORAGES."
    ),
    "ARCHIVE_DAYS": Validator(
        lambda value: _is_number(value) and 0 < value <= 36500,
        "The value must be a positive number of days, no greater than 36500.",
    ),
    "BACKUPS": Validator(
        _is_path, "The value must be the path to a directory or an alias in STORAGES."
    ),
    "BACKUPS_KEEP": Validator(
        _is_integer_between(1, 36500), "The value must be an integer between 1 and 36500."
    ),
    "ALERT_AFTER_S": Validator(
        lambda value: _is_number(value) and 0 < value <= 86400,
        "The value must be a positive number of seconds, no greater than 86400.",
    ),
    "REMOVED_TASKS": Validator(
        lambda value: isinstance(value, list | tuple) and all(map(_is_string, value)),
        "The value must be a list of Celery task names.",
    ),
    "DEPLOY": Validator(
        lambda value: isinstance(value, dict),
        'The value must be a dictionary, such as {"NAME": "mysite"}.',
    ),
}


def url_problem(url: Any) -> str | None:
    """Return a sentence explaining why a node's URL is invalid, or None if it is valid."""
    if not isinstance(url, str):
        return "The address must be a string."
    return _address_problem(url, is_url=True)


def listen_problem(listen: str) -> str | None:
    """Return a sentence explaining why a `LISTEN` value is invalid, or None if it is valid."""
    return _address_problem(f"//{listen}", is_url=False)


def _address_problem(address: str, *, is_url: bool) -> str | None:
    try:
        parts = urlsplit(address)
        port = parts.port
    except ValueError as error:
        return f"The address could not be parsed: {error}."
    if is_url and parts.scheme not in {"http", "https"}:
        return "The address must begin with http:// or https://."
    if not parts.hostname:
        return "The address has no host."
    if not port:
        return "The address has no port."
    if _has_extra_components(parts, allow_trailing_slash=is_url):
        return "The address must contain only a host and a port."
    return None


def _has_extra_components(parts: SplitResult, *, allow_trailing_slash: bool) -> bool:
    has_path = parts.path and not (allow_trailing_slash and parts.path == "/")
    return bool(has_path or parts.query or parts.fragment or parts.username)


def is_loopback(url: str) -> bool:
    """Return whether the URL's host is a loopback address or a localhost name."""
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
