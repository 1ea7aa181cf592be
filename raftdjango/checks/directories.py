"""Checks `DATA_DIR`, and the names of the groups, which become folders in it."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango import conf
from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import error
from raftdjango.checks.validators import (
    NAME_PATTERN,
    NAME_RULE,
)
from raftdjango.data_dir import layout
from raftdjango.fileio.unix import IS_UNIX

if TYPE_CHECKING:
    from collections.abc import Iterator


OPTION_KEYS = {"group"}
"""The keys that `OPTIONS["raft"]` may have."""


@register(Tags.compatibility)
def check_folders(**kwargs: Any) -> list[CheckMessage]:
    """Check `OPTIONS["raft"]`, the groups' names and `DATA_DIR` (E012-E015, E017)."""
    return [*_check_groups(), *_check_data_dir(LenientSettings())]


def _options(alias: str) -> tuple[dict[str, Any], bool]:
    """Return `OPTIONS["raft"]` and True, or `({}, False)` if it is not a dictionary."""
    options: Any = django_settings.DATABASES[alias].get("OPTIONS") or {}
    raft = options.get("raft") or {} if isinstance(options, dict) else options
    return (raft, True) if isinstance(raft, dict) else ({}, False)


def _groups() -> dict[str, str]:
    return {
        alias: str(_options(alias)[0].get("group", alias)) for alias in conf.replicated_aliases()
    }


def _check_groups() -> Iterator[CheckMessage]:
    seen: dict[str, str] = {}
    for alias, group in _groups().items():
        raft, is_dictionary = _options(alias)
        where = f"DATABASES[{alias!r}]['OPTIONS']['raft']"
        if not is_dictionary:
            yield error("E017", f"{where} must be a dictionary.", 'Such as {"group": "orders"}.')
        for key in sorted(set(map(str, raft)) - OPTION_KEYS):
            yield error(
                "E017",
                f"{where} has an unknown key: {key!r}.",
                "Known keys: group. Others belong in RAFTDJANGO.",
            )
        if not NAME_PATTERN.fullmatch(group):
            yield error(
                "E015",
                f"The group of DATABASES[{alias!r}] cannot be named {group!r}.",
                f"It stands in URLs and paths: {NAME_RULE}. Set {where}['group'].",
            )
        if (folded := group.lower()) in seen:
            # Case is folded because some file systems do.
            yield error(
                "E013",
                f"DATABASES[{seen[folded]!r}] and DATABASES[{alias!r}] have the same group, "
                f"{group!r}, and so one folder in DATA_DIR.",
                f"Each replicated database is a group of its own: set {where}['group'].",
            )
        else:
            seen[folded] = alias


def _check_data_dir(settings: LenientSettings) -> Iterator[CheckMessage]:
    data_dir = settings.data_dir()
    if data_dir is None:
        return
    if data_dir.exists() and not data_dir.is_dir():
        message = f"RAFTDJANGO['DATA_DIR'] is not a folder: {data_dir}."
        yield error("E014", message, "Name a folder that belongs to this node alone.")
    for group in _groups().values() if IS_UNIX else ():
        path = data_dir / group / layout.SOCKET
        if (size := len(os.fsencode(path))) > layout.SOCKET_PATH_BYTES_MAX:
            yield error(
                "E012",
                f"RAFTDJANGO['DATA_DIR'] is too deep: the socket {path} would have a name of "
                f"{size} bytes, and the system takes {layout.SOCKET_PATH_BYTES_MAX}.",
                'Set DATA_DIR to a shorter path, such as "/var/lib/raft".',
            )
