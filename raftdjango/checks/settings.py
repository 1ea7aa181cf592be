"""Checks the keys and values of the setting `RAFTDJANGO`."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import CheckMessage, Tags, register

from raftdjango import conf
from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import error, warning
from raftdjango.checks.validators import (
    NAME_PATTERN,
    NAME_RULE,
    VALIDATORS,
    is_loopback,
    listen_problem,
    url_problem,
)
from raftdjango.client.in_raftnode import is_replica_command
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.testing.creation import has_test_databases

if TYPE_CHECKING:
    from collections.abc import Iterator


@register(Tags.compatibility)
def check_settings(**kwargs: Any) -> list[CheckMessage]:
    """Check the keys, the nodes, the timers and `INSTALLED_APPS` (E001-E008, E016, W001-W004)."""
    settings = LenientSettings()
    if not settings.is_dictionary:
        message = "RAFTDJANGO must be a dictionary."
        return [error("E001", message, 'Write it as RAFTDJANGO = {"NODE_ID": "n1", ...}.')]
    return [
        *_check_keys(settings),
        *_check_nodes(settings),
        *_check_timers(settings),
        *_check_installed(),
    ]


def _check_keys(settings: LenientSettings) -> Iterator[CheckMessage]:
    for key, value in settings.raw.items():
        if key not in VALIDATORS:
            close = difflib.get_close_matches(str(key).upper(), VALIDATORS, n=1)
            remedy = (
                f"Did you mean {close[0]}?" if close else f"Known keys: {', '.join(VALIDATORS)}."
            )
            yield error("E002", f"RAFTDJANGO has an unknown key: {key!r}.", remedy)
        elif key not in settings.valid:
            # A secret's value is never shown.
            is_secret = "SECRET" in key or "TOKEN" in key
            shown = f"this {type(value).__name__}" if is_secret else repr(value)
            yield error(
                "E003",
                f"RAFTDJANGO[{key!r}] cannot be {shown}.",
                f"It must be {VALIDATORS[key][1]}.",
            )
    if settings.listen and (problem := listen_problem(settings.listen)):
        yield error(
            "E007",
            f"RAFTDJANGO['LISTEN'] is {settings.listen!r}: {problem}.",
            'Write it as "host:port", such as "0.0.0.0:7001" or "[::]:7001".',
        )


def _check_nodes(settings: LenientSettings) -> Iterator[CheckMessage]:
    data_dir = settings.data_dir()
    is_on_replica = is_replica_command() or (data_dir is not None and is_replica(data_dir))
    # Test databases need no node, and lie in another folder than a replica's mark.
    if settings.node_id not in settings.nodes and not (is_on_replica or has_test_databases()):
        names = ", ".join(sorted(map(str, settings.nodes)))
        yield error(
            "E004",
            f"RAFTDJANGO['NODE_ID'] is {settings.node_id!r}, which is not among NODES: {names}.",
            f"Set NODE_ID, or the environment variable {conf.NODE_ID_VARIABLE}, to this machine's "
            "name in NODES, or add it there, the same on every machine. A replica is not in "
            "NODES: first start its raftnode, with --follow URL.",
        )
    seen: dict[str, Any] = {}
    for node_id, url in settings.nodes.items():
        if not isinstance(node_id, str) or not NAME_PATTERN.fullmatch(node_id):
            message = f"RAFTDJANGO['NODES'] has a node id that cannot be used: {node_id!r}."
            yield error("E005", message, f"A node id is made of {NAME_RULE}.")
        if problem := url_problem(url):
            yield error(
                "E005",
                f"RAFTDJANGO['NODES'][{node_id!r}] is {url!r}: {problem}.",
                "Write it as http://host:port, such as http://10.0.0.1:7001.",
            )
        elif (same := str(url).rstrip("/").lower()) in seen:
            message = f"RAFTDJANGO['NODES'] has one address for {seen[same]} and {node_id}: {url}."
            yield error("E006", message, "Give each node an address of its own.")
        else:
            seen[same] = node_id
    yield from _check_loopback_among_remote(settings)


def _check_loopback_among_remote(settings: LenientSettings) -> Iterator[CheckMessage]:
    valid = {f"{node_id}": url for node_id, url in settings.nodes.items() if not url_problem(url)}
    loopback = [node_id for node_id, url in valid.items() if is_loopback(url)]
    if loopback and len(loopback) < len(valid):
        yield warning(
            "W004",
            f"RAFTDJANGO['NODES'] has addresses of other machines, but for {', '.join(loopback)} "
            f"{valid[loopback[0]]}, which on every machine is that machine itself.",
            "Write the address by which the other machines call it, the same on every machine.",
        )


def _check_timers(settings: LenientSettings) -> Iterator[CheckMessage]:
    election, heartbeat = settings.election_timeout_ms, settings.heartbeat_ms
    if heartbeat >= election:
        yield error(
            "E008",
            f"RAFTDJANGO['HEARTBEAT_MS'] ({heartbeat}) is not below ELECTION_TIMEOUT_MS "
            f"({election}): followers would depose every leader.",
            "Make ELECTION_TIMEOUT_MS five to ten times HEARTBEAT_MS.",
        )
    elif heartbeat * 3 > election:
        yield warning(
            "W001",
            f"RAFTDJANGO['ELECTION_TIMEOUT_MS'] ({election}) is less than three times "
            f"HEARTBEAT_MS ({heartbeat}): one or two lost messages depose a leader.",
            "Make ELECTION_TIMEOUT_MS five to ten times HEARTBEAT_MS.",
        )
    if settings.commit_timeout_s * 1000 < 3 * election:
        yield warning(
            "W002",
            f"RAFTDJANGO['COMMIT_TIMEOUT_S'] ({settings.commit_timeout_s:g}) is less than three "
            f"times ELECTION_TIMEOUT_MS ({election}): writes fail whenever a leader is lost.",
            "Give writes the time of an election: raise COMMIT_TIMEOUT_S.",
        )


def _check_installed() -> Iterator[CheckMessage]:
    if not apps.is_installed("rest_framework"):
        yield error(
            "E016",
            "raftdjango needs Django REST framework, which is not in INSTALLED_APPS.",
            'Add "rest_framework" to INSTALLED_APPS.',
        )
    if not conf.replicated_aliases():
        yield warning(
            "W003",
            "raftdjango is installed, but no database is replicated.",
            f'Set the ENGINE of a database in DATABASES to "{conf.ENGINE}".',
        )
