"""Access to the `RAFTDJANGO` setting and to the replicated databases in `DATABASES`.

`get_settings()` caches its result until the `setting_changed` signal is sent. It raises
`ImproperlyConfigured` on the first error it finds and does not validate individual values. Full
validation is done by `raftdjango.integration.checks`.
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

from raftdjango.formats.data_dir import layout
from raftdjango.utils import advice
from raftdjango.utils.files.permissions import (
    SAME_USER_ADVICE,
    first_inaccessible,
    inaccessible_reason,
)

ENGINE = "raftdjango.backends.sqlite3"
READ_ONLY_ENGINE = "raftdjango.backends.readonly_sqlite3"
NODE_ID_VARIABLE = advice.NODE_ID_VARIABLE
SERVICE_VARIABLE = advice.SERVICE_VARIABLE
HEARTBEAT_VARIABLE = "RAFTDJANGO_HEARTBEAT_URL"
UP_TO_DATE_FILE_VARIABLE = "RAFTDJANGO_UP_TO_DATE_FILE"
"""The file with which the web server tells a new proxy that it has missed no deploy."""
PAUSE_SIGNAL_VARIABLE = "RAFTDJANGO_PAUSE_SIGNAL"
"""The graceful stop signal of a worker that must pause if its machine misses a deploy."""
RELEASE_VARIABLE = "RAFTDJANGO_RELEASE"
"""Holds the id of the release that `raftdjango deploy` has installed for this process."""
DRAIN_DIR_VARIABLE = "RAFTDJANGO_DRAIN_DIR"
"""The environment variable that names a directory. The machine drains while it is not empty."""
DEPLOYING_VARIABLE = "RAFTDJANGO_DEPLOYING"
"""Set by a deploy for the steps that prepare a release, which need no raftnode."""
CLAIM_FILE_VARIABLE = "RAFTDJANGO_CLAIM_FILE"
"""Set by `raftdjango run` for a raftnode, which archives nothing until that file exists."""
SERVING_FILE_VARIABLE = "RAFTDJANGO_SERVING_FILE"
"""Set by `raftdjango run` for a raftnode. That file exists while the container serves visitors."""
AWAIT_ALL_VARIABLE = "RAFTDJANGO_AWAIT_ALL_PEERS"
"""Set by `raftdjango run` for an empty raftnode, which forms no cluster while a peer is silent."""
SHARDED_APPS = "SHARDED_APPS"
"""The key that `shard_databases()` adds to a `DATABASES` entry to mark it as a shard."""
OPERATOR_COMMANDS = ("raftcerts", "raftctl", "raftfiles", "raftnode")
"""The commands that must work while the site is broken. Other apps cannot override them."""
NODE_CHECKS = "raftnode"
"""The tag of the system checks about the node itself. Only their errors stop the raftnode."""
SERVER_CHECKS = "raftserver"
"""The tag of the system checks whose errors also keep a web server from loading the project.

These checks read only the settings and the models. A check that looks at the machine's files must
not have this tag, because it could fail when a working site merely restarts.
"""
STORAGE_BACKEND = "raftdjango.storage.ReplicatedStorage"
PUBLIC_PREFIXES_OPTION = "public_prefixes"
RESERVED_FOR = "RESERVED_FOR"
"""The key that marks a `DATABASES` entry as holding only the `"cache"` or the `"files"`."""
CONFIGURED_NAME = "CONFIGURED_NAME"
"""The key that keeps the `NAME` of a `DATABASES` entry while tests use a scratch database."""
REPLACES = "REPLACES"
"""The key of a `DATABASES` entry that names the engine that `configure()` has replaced."""
FOLLOWS = "FOLLOWS"
"""The key of a `DATABASES` entry that makes it a read-only alias. See `settings/aliases.py`."""
DEFAULT_URL = "http://127.0.0.1:7001"


@dataclass(frozen=True)
class Settings:
    """The `RAFTDJANGO` setting with defaults applied. Field names are the lowercased keys."""

    node_id: str = "n1"
    """This machine's node id. A member's id is listed in `nodes`, but a replica's id is not."""
    nodes: dict[str, str] = field(default_factory=dict)
    """Maps node ids to URLs. This determines the membership only when a new cluster is formed."""
    listen: str = ""
    """The `host:port` to listen on. Defaults to the host and port of this node's URL."""
    secret: str = ""
    """The source of all keys between the nodes. Required unless all addresses are loopback."""
    secret_fallbacks: tuple[str, ...] = ()
    """Extra keys that are accepted when verifying messages, to allow rotating the secret."""
    ca_file: str = ""
    """Path to further CA certificates to trust for `https` addresses."""
    cert_file: str = ""
    """Path to a certificate for an `https` address, to use instead of a derived certificate."""
    key_file: str = ""
    """Path to the TLS certificate's private key. By default, the key is read from `cert_file`."""
    monitoring_token: str = ""
    """The bearer token that grants read access to this node's metrics and status."""
    data_dir: Path = Path("raft")
    """The directory for Raft logs and sockets.

    Defaults to a directory named `raft` next to the first replicated database's file.
    """
    commit_timeout_s: float = 10.0
    """Maximum time that a write waits for its outcome."""
    election_timeout_ms: int = 1000
    """Minimum time without a leader before a node starts an election.

    The actual timeout is chosen at random between this value and twice this value.
    """
    heartbeat_ms: int = 150
    transaction_bytes_max: int = 64 * 1024 * 1024
    """Maximum size of a log entry. Committing a larger transaction raises `TransactionTooLarge`."""
    keep_lock: bool = True
    """Whether transactions of the default mode keep the write lock before their first write."""
    default_consistency: str = "request"
    """The consistency level for reads that do not specify one. See `raftdjango.consistency`."""
    verify_hours: float = 24.0
    """Interval between automatic comparisons of the nodes' databases, or 0 to disable them."""
    auto_resync: bool = False
    """Whether a node automatically resyncs from another member when its database has diverged."""
    archive: str | Path = ""
    """The directory or `STORAGES` alias that holds the archive for point-in-time recovery."""
    archive_days: float = 7.0
    """Retention period of the archive."""
    backups: str | Path = ""
    """The directory or `STORAGES` alias that receives the daily backups."""
    backups_keep: int = 14
    """Number of days for which the site keeps a backup. See `ops/autobackup/retention.py`."""
    clear_sessions: bool = False
    """Whether application processes delete expired sessions (`integration/patches/sessions.py`)."""
    alert_after_s: float = 180.0
    """How long the site must be unhealthy before `raftctl alerts` sends an email."""
    removed_tasks: list[str] = field(default_factory=list)
    """The names of former `@on_change` tasks, whose unsent changes are not a problem."""
    deploy: dict[str, Any] = field(default_factory=dict)
    """The options of a deploy. Read them through `settings/deploy.py` instead of this field."""

    @property
    def url(self) -> str:
        """This member's URL. Not available on replicas, which are not listed in `nodes`."""
        if self.node_id not in self.nodes:
            raise ImproperlyConfigured(
                f"RAFTDJANGO['NODE_ID'] is {self.node_id!r}, which is not listed in NODES "
                f"({', '.join(sorted(self.nodes))})."
            )
        return self.nodes[self.node_id]

    @property
    def secrets(self) -> tuple[str, ...]:
        """All the secrets that this node accepts, starting with the one that it uses."""
        return (self.secret, *self.secret_fallbacks) if self.secret else ()

    @property
    def serves_tls(self) -> bool:
        """Whether the node has an `https` URL and a certificate file, and so has no TLS proxy."""
        return bool(self.cert_file) and urlsplit(self.url).scheme == "https"

    @property
    def listen_address(self) -> tuple[str, int]:
        """The host and port that the raftnode listens on."""
        parts = urlsplit(f"//{self.listen}" if self.listen else self.url)
        host = parts.hostname or "127.0.0.1"
        port = 7001 if parts.port is None else parts.port
        return host, port

    def group_dir(self, group: str) -> Path:
        """Return the directory that holds a group's log and socket."""
        return self.data_dir / group

    def socket_path(self, group: str) -> Path:
        """Return the path of a group's application socket."""
        return _cached_path(self.data_dir, group, layout.SOCKET)


KEYS = tuple(setting.name.upper() for setting in fields(Settings))


def raw_settings() -> dict[str, Any]:
    """Return `settings.RAFTDJANGO` without applying defaults."""
    raw = getattr(django_settings, "RAFTDJANGO", None) or {}
    if not isinstance(raw, dict):
        raise ImproperlyConfigured("RAFTDJANGO must be a dictionary.")
    return raw


def lists_several_nodes() -> bool:
    """Return True if the `NODES` setting is valid and lists more than one node."""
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


def followed_alias(alias: str) -> str:
    """Return the replicated database that a read-only alias follows, or else `alias` itself."""
    config = django_settings.DATABASES.get(alias, {})
    return str(config[FOLLOWS]) if config.get("ENGINE") == READ_ONLY_ENGINE else alias


def main_alias() -> str:
    """Return the default database if it is replicated, or else the first replicated database."""
    aliases = replicated_aliases()
    return "default" if "default" in aliases else aliases[0]


def model_aliases() -> list[str]:
    """Return the aliases of the replicated databases that can hold the project's models."""
    databases = django_settings.DATABASES
    return [alias for alias in replicated_aliases() if RESERVED_FOR not in databases[alias]]


def extra_aliases() -> list[str]:
    """Return the aliases of the databases that hold only the cache or uploads, and no models."""
    return [
        alias for alias in replicated_aliases() if RESERVED_FOR in django_settings.DATABASES[alias]
    ]


def is_cache_only(group: str) -> bool:
    """Return whether a Raft group's database is reserved for the cache."""
    return any(
        group_of(alias) == group and django_settings.DATABASES[alias][RESERVED_FOR] == "cache"
        for alias in extra_aliases()
    )


def backed_up_aliases() -> list[str]:
    """Return the aliases of the databases that the site's backups and archive contain.

    A database that is reserved for the cache is omitted, because a restore would empty it anyway.
    """
    return [alias for alias in replicated_aliases() if not is_cache_only(group_of(alias))]


def storage_databases() -> dict[str, str]:
    """Return the database alias of each `ReplicatedStorage`, keyed by its `STORAGES` alias."""
    storages: dict[str, Any] = django_settings.STORAGES
    return {
        alias: (config.get("OPTIONS") or {}).get("database", "files")
        for alias, config in storages.items()
        if config.get("BACKEND") == STORAGE_BACKEND
    }


def aliases_with_public_prefixes() -> list[str]:
    """Return the `STORAGES` aliases that have public prefixes, without loading any storage."""
    storages: dict[str, Any] = django_settings.STORAGES
    return [
        alias
        for alias, config in storages.items()
        if (config.get("OPTIONS") or {}).get(PUBLIC_PREFIXES_OPTION)
    ]


def is_shard(alias: str) -> bool:
    """Return whether a database alias refers to a shard."""
    return SHARDED_APPS in django_settings.DATABASES.get(alias, ())


def group_of(alias: str) -> str:
    """Return a database's Raft group name, which defaults to its alias."""
    alias = followed_alias(alias)
    options: dict[str, Any] = django_settings.DATABASES[alias].get("OPTIONS") or {}  # type: ignore[assignment]
    return str((options.get("raft") or {}).get("group", alias))


def database_arguments(database: str | Path) -> list[str]:
    """Return the arguments that select a database, given its group name or its file."""
    return shlex.split(database_option(database))


def database_option(database: str | Path) -> str:
    """Return the option that selects a database, with a leading space, or "" for the default."""
    alias = _find_alias(database)
    return "" if alias == "default" else f" --database {shlex.quote(alias)}"


def _find_alias(database: str | Path) -> str:
    """Return the alias for a group name or file path, or a best guess if no database matches."""
    for alias in replicated_aliases():
        if database in {group_of(alias), _unchecked_path(alias)}:
            return alias
    return database if isinstance(database, str) else "default"


def _unchecked_path(alias: str) -> Path:
    return Path(str(django_settings.DATABASES[alias].get("NAME"))).absolute()


def database_path(alias: str) -> Path:
    """Return the absolute path of a database's file on this machine."""
    name = str(django_settings.DATABASES[alias].get("NAME") or "")
    if not name:
        raise ImproperlyConfigured(
            f"DATABASES[{alias!r}]['NAME'] is missing. A replicated database must be stored in a "
            f'file. Set NAME to a file path, such as BASE_DIR / "{alias}.sqlite3".'
        )
    return _cached_path(name).absolute()


@lru_cache(maxsize=256)
def _cached_path(*parts: str | Path) -> Path:
    """Return `Path(*parts)`, which is slow. Every request needs the same few paths."""
    return Path(*parts)


def configured_path(alias: str) -> Path:
    """Return the path of a database's real file, even if tests are using a scratch database."""
    name = django_settings.DATABASES[alias].get(CONFIGURED_NAME)
    return Path(str(name)).absolute() if name else database_path(alias)


def describe_cache_only(subject: str, alias: str) -> tuple[str, str]:
    """Return the error and the hint for a feature that would store data in the cache's database."""
    return (
        f"{subject} cannot use the database {alias!r}, which is reserved for the cache and is not "
        "backed up.",
        f"Use another database, or remove the key {RESERVED_FOR!r} from DATABASES[{alias!r}].",
    )


def how_to_add_database(alias: str) -> str:
    """Return instructions for adding a replicated database to `DATABASES`.

    The suggested file is next to the default database rather than in `BASE_DIR`, which may be
    read-only or shared by several nodes.
    """
    name = f'Path(DATABASES["default"]["NAME"]).with_name("{alias}.sqlite3")'
    return (
        "Add the following to your settings: "
        f'DATABASES["{alias}"] = {{"ENGINE": "{ENGINE}", "NAME": {name}}}'
    )


def database_directory_problem(alias: str, path: Path) -> str | None:
    """Return an error message if a database's file is inaccessible or its directory is missing.

    Return None if there is no such problem.
    """
    if inaccessible := first_inaccessible(path):
        return (
            f"The database file for DATABASES[{alias!r}] cannot be used. "
            f"{inaccessible_reason(inaccessible)} {SAME_USER_ADVICE}"
        )
    if path.parent.is_dir():
        return None
    return (
        f"The directory for DATABASES[{alias!r}]['NAME'] does not exist: {path.parent}. "
        "Create the directory or correct NAME."
    )


@lru_cache(maxsize=1)
def get_settings() -> Settings:
    """Return the parsed `RAFTDJANGO` setting."""
    raw = {str(key).lower(): value for key, value in raw_settings().items()}
    if unknown_keys := sorted(set(raw) - {setting.name for setting in fields(Settings)}):
        names = ", ".join(name.upper() for name in unknown_keys)
        raise ImproperlyConfigured(
            f"RAFTDJANGO has unknown keys: {names}. Valid keys are: {', '.join(KEYS)}."
        )
    raw.setdefault("node_id", os.environ.get(NODE_ID_VARIABLE) or "n1")
    raw["nodes"] = dict(raw.get("nodes") or {raw["node_id"]: DEFAULT_URL})
    raw["secret_fallbacks"] = tuple(raw.get("secret_fallbacks", ()))
    if "data_dir" not in raw:
        aliases = replicated_aliases()
        raw["data_dir"] = configured_path(aliases[0]).parent / "raft" if aliases else Path("raft")
    raw["data_dir"] = Path(raw["data_dir"]).absolute()
    return Settings(**raw)


@receiver(setting_changed)
def _clear_cached_settings(*, setting: str, **kwargs: Any) -> None:
    if setting in {"RAFTDJANGO", "DATABASES"}:
        get_settings.cache_clear()
