"""System checks for `DATA_DIR` and for the names of Raft groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango import conf
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error
from raftdjango.integration.checks.validators import (
    NAME_PATTERN,
    NAME_RULE,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


OPTION_KEYS = {"group"}
"""Valid keys in a database's `OPTIONS["raft"]` dictionary."""


@register(Tags.compatibility, conf.NODE_CHECKS)
def check_directories(**kwargs: Any) -> list[CheckMessage]:
    """Check `OPTIONS["raft"]`, the group names and `DATA_DIR` (E013-E015, E017)."""
    return [*_check_groups(), *_check_data_dir(LenientSettings())]


def _raft_options(alias: str) -> dict[str, Any] | None:
    """Return a database's `OPTIONS["raft"]`, or None if the options are not dictionaries."""
    options: Any = django_settings.DATABASES[alias].get("OPTIONS") or {}
    if not isinstance(options, dict):
        return None
    raft_options = options.get("raft") or {}
    return raft_options if isinstance(raft_options, dict) else None


def _groups_by_alias() -> dict[str, str]:
    groups = {}
    for alias in conf.replicated_aliases():
        options = _raft_options(alias) or {}
        groups[alias] = str(options.get("group", alias))
    return groups


def _check_groups() -> Iterator[CheckMessage]:
    alias_by_group: dict[str, str] = {}
    for alias, group in _groups_by_alias().items():
        options = _raft_options(alias)
        setting = f"DATABASES[{alias!r}]['OPTIONS']['raft']"
        if options is None:
            yield error(
                "E017", f"{setting} must be a dictionary.", 'Use a value like {"group": "orders"}.'
            )
            options = {}
        for key in sorted(set(map(str, options)) - OPTION_KEYS):
            yield error(
                "E017",
                f"{setting} has an unknown key: {key!r}.",
                "The only valid key is 'group'. Other options belong in the RAFTDJANGO setting.",
            )
        if not NAME_PATTERN.fullmatch(group):
            yield error(
                "E015",
                f"DATABASES[{alias!r}] has an invalid group name: {group!r}.",
                f"Group names are used in URLs and paths, so they must consist of {NAME_RULE}. "
                f"Set {setting}['group'] to a valid name.",
            )
        # Compare names in lowercase because some file systems are case-insensitive.
        lowercase_group = group.lower()
        if lowercase_group in alias_by_group:
            yield error(
                "E013",
                f"DATABASES[{alias_by_group[lowercase_group]!r}] and DATABASES[{alias!r}] have "
                f"the same group name, {group!r}, so they would share a directory in DATA_DIR.",
                f"Set {setting}['group'] to a name that no other replicated database uses.",
            )
        else:
            alias_by_group[lowercase_group] = alias


def _check_data_dir(settings: LenientSettings) -> Iterator[CheckMessage]:
    data_dir = settings.data_dir()
    if data_dir is None:
        return
    if data_dir.exists() and not data_dir.is_dir():
        yield error(
            "E014",
            f"RAFTDJANGO['DATA_DIR'] is not a directory: {data_dir}.",
            "Set DATA_DIR to a directory that is used only by this node.",
        )
