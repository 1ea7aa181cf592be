"""Reads the setting `RAFTDJANGO`, and the replicated aliases of `DATABASES`.

`get_settings()` caches its result until `setting_changed` is sent. It raises `ImproperlyConfigured`
at the first mistake that it meets; `raftdjango.checks` validates all values.
"""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass, field, fields
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings as django_settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.dispatch import receiver

from raftdjango.data_dir import layout
from raftdjango.fileio.permissions import SAME_USER_ADVICE, first_inaccessible, inaccessible_reason

ENGINE = "raftdjango.backends.sqlite3"
NODE_ID_VARIABLE = "RAFTDJANGO_NODE_ID"
SHARDED_APPS = "SHARDED_APPS"
"""The key by which `shard_databases()` marks a shard in `DATABASES`."""
DEFAULT_URL = "http://127.0.0.1:7001"


@dataclass(frozen=True)
class Settings:
    """`RAFTDJANGO` with its defaults filled in. The field names are the keys in lower case."""

    node_id: str = "n1"
    """This machine's name: among `nodes` for a member, and any other for a replica."""
    nodes: dict[str, str] = field(default_factory=dict)
    """The URL of each node, by id. Only a new cluster takes its members from here."""
    listen: str = ""
    """The `host:port` to bind. The default is the host and port of this node's own URL."""
    secret: str = ""
    """The key that signs messages between nodes, required unless every address is loopback."""
    secret_fallbacks: tuple[str, ...] = ()
    """Keys that are accepted but never sign, so that the secret can change while nodes run."""
    ca_file: str = ""
    """A file of the authorities to trust for `https` addresses. The default is certifi's."""
    cert_file: str = ""
    """The certificate with which this node speaks TLS, if its own address is an `https` one."""
    key_file: str = ""
    """The private key of that certificate. The default is to find it in `cert_file`."""
    monitoring_token: str = ""
    """The bearer token that may read this node's metrics and status."""
    data_dir: Path = Path("raft")
    """The folder for logs and sockets, by default `raft` beside the first replicated database."""
    commit_timeout_s: float = 10.0
    """How long a write waits for its outcome."""
    election_timeout_ms: int = 1000
    """A node campaigns after a random time without a leader, between this and twice this."""
    heartbeat_ms: int = 150
    transaction_bytes_max: int = 64 * 1024 * 1024
    """The size of the largest entry. A larger commit raises `TransactionTooLarge`."""
    lock_yield_ms: int = 200
    """How long the holder of the write lock may be idle: see `backends/sqlite3/write_lock.py`."""
    default_consistency: str = "local"
    """The consistency level of reads that choose none: see `raftdjango.consistency`."""
    verify_hours: float = 24.0
    """The time between two comparisons of the nodes' databases. 0 means only on request."""
    auto_resync: bool = False
    """Whether a node whose database differs copies another member's without being asked."""
    archive: str | Path = ""
    """The folder, or the alias in `STORAGES`, in which every moment of the databases is kept."""
    archive_days: float = 7.0
    """How far back the archive reaches."""

    @property
    def url(self) -> str:
        """This member's own URL. A replica is not among `nodes`, and has none here."""
        if self.node_id not in self.nodes:
            raise ImproperlyConfigured(
                f"RAFTDJANGO['NODE_ID'] is {self.node_id!r}, which is not among NODES: "
                f"{', '.join(sorted(self.nodes))}."
            )
        return self.nodes[self.node_id]

    @property
    def speaks_tls(self) -> bool:
        """Whether the raftnode itself speaks TLS, and not a proxy in front of it."""
        return bool(self.cert_file) and urlsplit(self.url).scheme == "https"

    @property
    def listen_address(self) -> tuple[str, int]:
        """The host and port to bind."""
        parts = urlsplit(f"//{self.listen}" if self.listen else self.url)
        return parts.hostname or "127.0.0.1", 7001 if parts.port is None else parts.port

    def group_dir(self, group: str) -> Path:
        """Return the directory that holds a group's log and socket."""
        return self.data_dir / group

    def socket_path(self, group: str) -> Path:
        """Return the path of a group's worker socket."""
        return self.group_dir(group) / layout.SOCKET


KEYS = tuple(f.name.upper() for f in fields(Settings))


def raw_settings() -> dict[str, Any]:
    """Return `settings.RAFTDJANGO` as the user wrote it."""
    raw = getattr(django_settings, "RAFTDJANGO", None) or {}
    if not isinstance(raw, dict):
        raise ImproperlyConfigured("RAFTDJANGO must be a dictionary.")
    return raw


def lists_several_nodes() -> bool:
    """Return whether `NODES` has more than one node. Wrong settings count as one node."""
    try:
        return len(raw_settings()["NODES"]) > 1
    except (ImproperlyConfigured, KeyError, TypeError):
        return False


def replicated_aliases() -> list[str]:
    """Return the aliases of the replicated databases, in the order of `DATABASES`."""
    return [
        alias
        for alias, config in django_settings.DATABASES.items()
        if config.get("ENGINE") == ENGINE
    ]


def is_shard(alias: str) -> bool:
    """Return whether an alias is that of a shard."""
    return SHARDED_APPS in django_settings.DATABASES.get(alias, ())


def group_of(alias: str) -> str:
    """Return the name of an alias' Raft group: `OPTIONS["raft"]["group"]`, or else the alias."""
    options: dict[str, Any] = django_settings.DATABASES[alias].get("OPTIONS") or {}  # type: ignore[assignment]
    return str((options.get("raft") or {}).get("group", alias))


def raftctl(verb: str, database: str | Path) -> str:
    """Return the command that an advice names for a group, or for the database in a file."""
    alias = next(
        (each for each in replicated_aliases() if database in {group_of(each), _path(each)}),
        database if isinstance(database, str) else "default",
    )
    option = "" if alias == "default" else f" --database {shlex.quote(alias)}"
    return f"manage.py raftctl {verb}{option}"


def _path(alias: str) -> Path:
    return Path(str(django_settings.DATABASES[alias].get("NAME"))).absolute()


def database_path(alias: str) -> Path:
    """Return the absolute path of an alias' database file on this machine."""
    name = str(django_settings.DATABASES[alias].get("NAME") or "")
    if not name:
        raise ImproperlyConfigured(
            f"DATABASES[{alias!r}]['NAME'] is missing: a replicated database is a file. "
            f'Name one, such as BASE_DIR / "{alias}.sqlite3".'
        )
    return Path(name).absolute()


def how_to_add_database(alias: str) -> str:
    """Advise a file beside the main one: `BASE_DIR` may be read-only, or shared by several nodes."""
    name = f'Path(DATABASES["default"]["NAME"]).with_name("{alias}.sqlite3")'
    return f'Add: DATABASES["{alias}"] = {{"ENGINE": "{ENGINE}", "NAME": {name}}}'


def database_folder_problem(alias: str, path: Path) -> str:
    """Return a message if the database's folder is missing or this process cannot use its file.

    Return an empty string if all is well.
    """
    if inaccessible := first_inaccessible(path):
        return (
            f"The file of DATABASES[{alias!r}] cannot be used. "
            f"{inaccessible_reason(inaccessible)} {SAME_USER_ADVICE}"
        )
    if path.parent.is_dir():
        return ""
    return (
        f"The folder of DATABASES[{alias!r}]['NAME'] does not exist: {path.parent}. "
        "Make it, or correct NAME."
    )


@lru_cache(maxsize=1)
def get_settings() -> Settings:
    """Return the current settings."""
    raw = {str(key).lower(): value for key, value in raw_settings().items()}
    if unknown := sorted(set(raw) - {f.name for f in fields(Settings)}):
        names = ", ".join(name.upper() for name in unknown)
        raise ImproperlyConfigured(
            f"RAFTDJANGO has unknown keys: {names}. Known: {', '.join(KEYS)}."
        )
    raw.setdefault("node_id", os.environ.get(NODE_ID_VARIABLE) or "n1")
    raw["nodes"] = dict(raw.get("nodes") or {raw["node_id"]: DEFAULT_URL})
    raw["secret_fallbacks"] = tuple(raw.get("secret_fallbacks", ()))
    if "data_dir" not in raw:
        aliases = replicated_aliases()
        raw["data_dir"] = database_path(aliases[0]).parent / "raft" if aliases else Path("raft")
    raw["data_dir"] = Path(raw["data_dir"]).absolute()
    return Settings(**raw)


@receiver(setting_changed)
def _clear_cached_settings(*, setting: str, **kwargs: Any) -> None:
    if setting in {"RAFTDJANGO", "DATABASES"}:
        get_settings.cache_clear()
