"""System checks for the `RAFTDJANGO` setting, including `DATA_DIR` and the names of groups."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango import conf
from raftdjango.backends.node_client.in_raftnode import is_replica_command
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.checks.validators import (
    NAME_PATTERN,
    NAME_RULE,
    VALIDATORS,
    is_loopback,
    listen_problem,
    url_problem,
)
from raftdjango.settings.deploy import REMOVED_DEPLOY_KEYS, deploy_settings
from raftdjango.testing.creation import has_test_databases
from raftdjango.utils.advice import REMOVAL_ADVICE

if TYPE_CHECKING:
    from collections.abc import Iterator


REMOVED_KEYS = frozenset({"LOCK_YIELD_MS", "MAINTENANCE"})
TIMER_HINT = "Set ELECTION_TIMEOUT_MS to between five and ten times HEARTBEAT_MS."


OPTION_KEYS = {"group"}
"""Valid keys in a database's `OPTIONS["raft"]` dictionary."""


@register_by_level(Tags.compatibility, conf.NODE_CHECKS)
def check_settings(**kwargs: Any) -> list[CheckMessage]:
    """Check the `RAFTDJANGO` setting and its prerequisites (E001-E008, W001-W004)."""
    settings = LenientSettings()
    if not settings.is_dictionary:
        message = "RAFTDJANGO must be a dictionary."
        return [error("E001", message, 'Use the form RAFTDJANGO = {"NODE_ID": "n1", ...}.')]
    return [
        *_check_keys(settings),
        *_check_listen(settings),
        *_check_node_id(settings),
        *_check_nodes(settings),
        *_check_mixed_loopback(settings),
        *_check_timers(settings),
        *_check_prerequisites(),
    ]


def _check_keys(settings: LenientSettings) -> Iterator[CheckMessage]:
    for key, value in settings.raw.items():
        if key in REMOVED_KEYS:
            yield _removed_key(f"RAFTDJANGO[{key!r}]")
        elif key not in VALIDATORS:
            if suggestions := difflib.get_close_matches(str(key).upper(), VALIDATORS, n=1):
                hint = f"Did you mean {suggestions[0]}?"
            else:
                hint = f"Valid keys are: {', '.join(VALIDATORS)}."
            yield error("E002", f"RAFTDJANGO has an unknown key: {key!r}.", hint)
        elif key not in settings.valid:
            if "SECRET" in key or "TOKEN" in key:
                # Report only the type so that secrets never appear in the output.
                message = (
                    f"RAFTDJANGO[{key!r}] has an invalid value of type {type(value).__name__}."
                )
            else:
                message = f"RAFTDJANGO[{key!r}] has an invalid value: {value!r}."
            yield error("E003", message, VALIDATORS[key].hint)


@register(Tags.compatibility)
def check_deploy_settings(**kwargs: Any) -> list[CheckMessage]:
    """Report keys of `DEPLOY` that are invalid (W056) or have been removed (E002)."""
    hint = "Correct the setting. The site would otherwise ignore that key."
    return [
        _removed_key(f"DEPLOY[{key!r}]")
        if key in REMOVED_DEPLOY_KEYS
        else error("W056", message, hint)
        for key, message in deploy_settings().errors.items()
    ]


def _removed_key(name: str) -> CheckMessage:
    return error("E002", f"{name} has been removed.", REMOVAL_ADVICE)


def _check_listen(settings: LenientSettings) -> Iterator[CheckMessage]:
    if settings.listen and (problem := listen_problem(settings.listen)):
        yield error(
            "E007",
            f"RAFTDJANGO['LISTEN'] has an invalid value: {settings.listen!r}. {problem}",
            'Use the form "host:port", for example "0.0.0.0:7001" or "[::]:7001".',
        )


def _check_node_id(settings: LenientSettings) -> Iterator[CheckMessage]:
    data_dir = settings.data_dir()
    is_on_replica = is_replica_command() or (data_dir is not None and is_replica(data_dir))
    # Skip the check during tests. Test databases do not need a node, and a replica would not be
    # recognized because its marker file is not in the test databases' directory.
    if settings.node_id not in settings.nodes and not (is_on_replica or has_test_databases()):
        node_ids = ", ".join(sorted(map(str, settings.nodes)))
        yield error(
            "E004",
            f"RAFTDJANGO['NODE_ID'] is {settings.node_id!r}, which is not listed in NODES "
            f"({node_ids}).",
            f"Set NODE_ID or the {conf.NODE_ID_VARIABLE} environment variable to this machine's "
            "id in NODES, or add the id to NODES on all machines. If this machine is a replica, "
            "do not add it to NODES. Instead, start its raftnode with --follow URL before you run "
            "other commands.",
        )


def _check_nodes(settings: LenientSettings) -> Iterator[CheckMessage]:
    node_id_by_url: dict[str, Any] = {}
    for node_id, url in settings.nodes.items():
        if not isinstance(node_id, str) or not NAME_PATTERN.fullmatch(node_id):
            message = f"RAFTDJANGO['NODES'] contains an invalid node id: {node_id!r}."
            yield error("E005", message, f"A node id must consist of {NAME_RULE}.")
        if problem := url_problem(url):
            yield error(
                "E005",
                f"RAFTDJANGO['NODES'][{node_id!r}] has an invalid value: {url!r}. {problem}",
                "Use the form http://host:port, for example http://10.0.0.1:7001.",
            )
            continue
        normalized_url = str(url).rstrip("/").lower()
        if normalized_url in node_id_by_url:
            yield error(
                "E006",
                f"Nodes {node_id_by_url[normalized_url]} and {node_id} have the same address in "
                f"RAFTDJANGO['NODES']: {url}.",
                "Use a different address for each node.",
            )
        else:
            node_id_by_url[normalized_url] = node_id


def _check_mixed_loopback(settings: LenientSettings) -> Iterator[CheckMessage]:
    urls = {f"{node_id}": url for node_id, url in settings.nodes.items() if not url_problem(url)}
    loopback_ids = [node_id for node_id, url in urls.items() if is_loopback(url)]
    if loopback_ids and len(loopback_ids) < len(urls):
        yield warning(
            "W004",
            "RAFTDJANGO['NODES'] contains remote addresses, but uses a loopback address for "
            f"{', '.join(loopback_ids)} ({urls[loopback_ids[0]]}). Other machines cannot reach a "
            "node at a loopback address.",
            "Use addresses that are reachable from all machines, and keep the NODES setting "
            "identical on all of them.",
        )


def _check_timers(settings: LenientSettings) -> Iterator[CheckMessage]:
    election_ms = settings.election_timeout_ms
    heartbeat_ms = settings.heartbeat_ms
    if heartbeat_ms >= election_ms:
        yield error(
            "E008",
            f"RAFTDJANGO['HEARTBEAT_MS'] ({heartbeat_ms}) must be less than ELECTION_TIMEOUT_MS "
            f"({election_ms}). Otherwise, followers time out between heartbeats and keep starting "
            "new elections.",
            TIMER_HINT,
        )
    elif heartbeat_ms * 3 > election_ms:
        yield warning(
            "W001",
            f"RAFTDJANGO['ELECTION_TIMEOUT_MS'] ({election_ms}) is less than three times "
            f"HEARTBEAT_MS ({heartbeat_ms}), so one or two lost heartbeats can trigger an "
            "election.",
            TIMER_HINT,
        )
    if settings.commit_timeout_s * 1000 < 3 * election_ms:
        yield warning(
            "W002",
            f"RAFTDJANGO['COMMIT_TIMEOUT_S'] ({settings.commit_timeout_s:g} s) is less than three "
            f"times ELECTION_TIMEOUT_MS ({election_ms} ms), so writes are likely to time out "
            "during a failover.",
            "Increase COMMIT_TIMEOUT_S so that writes can wait for a new leader to be elected.",
        )


def _check_prerequisites() -> Iterator[CheckMessage]:
    if not conf.replicated_aliases():
        yield warning(
            "W003",
            "raftdjango is installed, but no database is replicated.",
            "Call configure(globals()) after any line that sets DATABASES, or set ENGINE to "
            f'"{conf.ENGINE}" for at least one database.',
        )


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
