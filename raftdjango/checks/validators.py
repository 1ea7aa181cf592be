"""Validates single values of the setting `RAFTDJANGO`, such as names and addresses."""

from __future__ import annotations

import ipaddress
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftdjango.client.consistency_levels import LEVEL_SYNTAX, parse_level

if TYPE_CHECKING:
    from collections.abc import Callable

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
NAME_RULE = "letters, digits, '_', '-' and '.', at most 64, the first a letter or a digit"
TOKEN_PATTERN = re.compile(r"[!-~]{16,}")
MIB = 1024 * 1024


def _is_integer(low: int, high: int) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and low <= value <= high


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_level(value: Any) -> bool:
    try:
        parse_level(value)
    except (ValueError, TypeError, AttributeError):
        return False
    return True


VALIDATORS: dict[str, tuple[Callable[[Any], bool], str]] = {
    "NODE_ID": (lambda v: _is_text(v) and bool(NAME_PATTERN.fullmatch(v)), f"a name: {NAME_RULE}"),
    "NODES": (lambda v: isinstance(v, dict), 'a dictionary like {"n1": "http://10.0.0.1:7001"}'),
    "LISTEN": (_is_text, 'a string like "0.0.0.0:7001"'),
    "SECRET": (_is_text, "a string"),
    "SECRET_FALLBACKS": (
        lambda v: isinstance(v, list | tuple) and all(isinstance(s, str) and s for s in v),
        "a list of strings",
    ),
    "CA_FILE": (
        # `Path.is_file` raises if this user may not look into the folder.
        lambda v: v == "" or (isinstance(v, str | Path) and os.path.isfile(v)),  # noqa: PTH113
        "the path of a file with certificates. Is the file on this machine, in a folder that this "
        "user may open? If not, copy it there or change the folder's permissions",
    ),
    # Only the raftnode needs these two files, and it refuses to start without them.
    "CERT_FILE": (lambda v: isinstance(v, str | Path), "a path"),
    "KEY_FILE": (lambda v: isinstance(v, str | Path), "a path"),
    "MONITORING_TOKEN": (
        lambda v: v == "" or (_is_text(v) and bool(TOKEN_PATTERN.fullmatch(v))),
        "random text of at least 16 ASCII characters, without spaces",
    ),
    "DATA_DIR": (lambda v: isinstance(v, str | Path) and str(v) != "", "a path"),
    "COMMIT_TIMEOUT_S": (
        lambda v: type(v) in {int, float} and 0 < v <= 3600,
        "a number of seconds above 0 and at most 3600",
    ),
    "ELECTION_TIMEOUT_MS": (_is_integer(10, 600_000), "a whole number of ms from 10 to 600000"),
    "HEARTBEAT_MS": (_is_integer(1, 600_000), "a whole number of ms from 1 to 600000"),
    "TRANSACTION_BYTES_MAX": (
        _is_integer(64 * 1024, 1024 * MIB),
        "a whole number of bytes from 65536 to 1073741824",
    ),
    "LOCK_YIELD_MS": (_is_integer(1, 600_000), "a whole number of ms from 1 to 600000"),
    "DEFAULT_CONSISTENCY": (_is_level, LEVEL_SYNTAX),
    "VERIFY_HOURS": (
        lambda v: type(v) in {int, float} and 0 <= v <= 8784,
        "a number of hours from 0 to 8784",
    ),
    "AUTO_RESYNC": (lambda v: type(v) is bool, "True or False"),
    "ARCHIVE": (lambda v: isinstance(v, str | Path), "a folder, or an alias in STORAGES"),
    "ARCHIVE_DAYS": (
        lambda v: type(v) in {int, float} and 0 < v <= 36500,
        "a number of days above 0 and at most 36500",
    ),
}
"""For each key of the setting: a test of its value, and a description of the valid values."""


def url_problem(url: Any) -> str:
    """Return what is wrong with a node's URL, or an empty string."""
    if not isinstance(url, str):
        return "it is not a string"
    return _address_problem(url, is_url=True)


def listen_problem(listen: str) -> str:
    """Return what is wrong with the value of `LISTEN`, or an empty string."""
    return _address_problem(f"//{listen}", is_url=False)


def _address_problem(address: str, *, is_url: bool) -> str:
    try:
        parts = urlsplit(address)
        port = parts.port
    except ValueError as error:
        return str(error)
    if is_url and parts.scheme not in {"http", "https"}:
        return "it must begin with http:// or https://"
    if not parts.hostname:
        return "it has no host"
    if not port:
        return "it has no port"
    has_path = parts.path and not (is_url and parts.path == "/")
    if has_path or parts.query or parts.fragment or parts.username:
        return "it may have nothing but a host and a port"
    return ""


def is_loopback(url: str) -> bool:
    """Return whether an address can only be reached from this machine."""
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
