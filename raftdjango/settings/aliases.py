"""Decides which entries of `DATABASES` are further aliases of a replicated database.

A project often has a second alias, such as `replica`, for the same data. If only `default` moved
into the cluster, that alias would keep reading the old database, and nothing would fail. It must
*follow* the replicated database instead.

An alias follows a database if its key `FOLLOWS` says so, or if it names the place where that
database is or was, or if it is a test mirror that is evidently a replica. If it only resembles an
alias of the database, it is left alone and reported, because redirecting a separate database would
be as wrong as not redirecting a replica.

The decision is made when the app loads, so that it covers the lines after `configure()` and the
projects that never call that function. The settings helpers only record the addresses that they
replace, in the setting `FORMER_DATABASES`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote, urlsplit

from raftdjango.conf import ENGINE, FOLLOWS, READ_ONLY_ENGINE, RESERVED_FOR, SHARDED_APPS

if TYPE_CHECKING:
    from raftdjango.settings.namespace import Namespace

Entry = Mapping[str, Any]

FORMER_DATABASES = "FORMER_DATABASES"
"""The setting that maps an alias to the addresses that the settings helpers have replaced."""
UNCONFIRMED = "FOLLOWS_UNCONFIRMED"
"""The key of a read-only entry that might have been meant to keep using a replaced database."""
SQLITE = "sqlite"
VENDOR_PATTERNS = {
    SQLITE: r"sqlite|spatialite",
    "postgresql": r"postg|psql",
    "mysql": r"mysql|mariadb",
    "oracle": r"oracle",
}
"""Patterns that match Django's engines, and the engines that other packages derive from them."""
DEFAULT_PORTS = {"postgresql": "5432", "mysql": "3306"}
LOCAL_HOSTS = {"", "localhost", "127.0.0.1", "::1"}
SELECTING_OPTIONS = (
    *("database", "db", "dbname", "host", "hostaddr", "port", "service", "unix_socket"),
    *("read_default_file", "read_default_group", "option_files"),
)
"""The drivers' options that can select another server or database."""
SEARCH_PATH = re.compile(r"search[_-]path\s*=\s*((?:\\.|\S)+)")
REPLICA_WORDS = re.compile(
    r"replica|read_?only|follower|mirror|slave|standby|(^|[_-])(ro|read|reader)([_\d-]|$)",
    re.IGNORECASE,
)


class Address(NamedTuple):
    """The place that an entry of `DATABASES` names. It contains no password."""

    vendor: str
    name: str
    """The database's name on its server, or the real path of its file."""
    server: tuple[str, ...] = ()
    scope: tuple[str, ...] = ()
    """The options that select the data in addition to the name, such as a schema."""

    def has_same_name(self, other: Address) -> bool:
        """Return whether two databases would be the same if they were on the same server."""
        is_on_server = self.vendor == other.vendor != SQLITE
        return is_on_server and bool(self.name) and self.name == other.name


def address_of(entry: Entry) -> Address | None:
    """Return the address of an entry, or None if it has no engine or is in memory."""
    engine = str(entry.get("ENGINE") or "")
    vendors = (name for name, pattern in VENDOR_PATTERNS.items() if re.search(pattern, engine))
    vendor = next(vendors, engine)
    name = str(entry.get("NAME") or "")
    if vendor == SQLITE:
        path = _file_of(name)
        return Address(SQLITE, os.path.realpath(path)) if path else None
    if not vendor:
        return None
    return Address(vendor, name, _server_of(entry, vendor), _scope_of(entry, vendor))


def _file_of(name: str) -> str | None:
    if name.startswith("file:"):
        uri = urlsplit(name)
        if "mode=memory" in uri.query:
            return None
        name = unquote(uri.path)
    return None if name in {"", ":memory:"} else name


def _server_of(entry: Entry, vendor: str) -> tuple[str, str]:
    host = str(entry.get("HOST") or "").lower()
    port = str(entry.get("PORT") or DEFAULT_PORTS.get(vendor, ""))
    return "localhost" if host in LOCAL_HOSTS else host, port


def _scope_of(entry: Entry, vendor: str) -> tuple[str, ...]:
    options = entry.get("OPTIONS") or {}
    scope = [f"{key}={options[key]}" for key in SELECTING_OPTIONS if key in options]
    scope += SEARCH_PATH.findall(str(options.get("options", "")))
    if vendor == "oracle":  # Each user has a separate schema.
        scope.append(str(entry.get("USER")))
    return tuple(scope)


def record_address(settings: Namespace, alias: str, entry: Entry) -> None:
    """Remember the address that an alias had in `entry`, unless the alias still has it."""
    address = address_of(entry)
    former = settings.get(FORMER_DATABASES, {})
    addresses = former.get(alias, ())
    if address not in (None, address_of(settings["DATABASES"][alias]), *addresses):
        settings[FORMER_DATABASES] = {**former, alias: (*addresses, address)}


class Aliases:
    """The relations between the entries of `DATABASES`."""

    def __init__(self, databases: Mapping[str, Any], former: Mapping[str, Any] | None) -> None:
        """`former` is the value of the setting `FORMER_DATABASES`, if there is one."""
        self._entries = {
            alias: entry for alias, entry in databases.items() if isinstance(entry, Mapping)
        }
        self._former = former or {}
        self._addresses: dict[str, list[Address]] = {}
        """The current and former addresses of each replicated database."""
        self.followed: dict[str, str] = {}
        """The alias of the replicated database that each read-only alias follows."""
        self.unconfirmed: set[str] = set()
        """The aliases that follow a database only because they name the one that it replaced."""
        for alias in sorted(self._entries, key=self._precedence):
            self._classify(alias)
        for alias in self._entries:
            self._follow_chain(alias)

    @classmethod
    def of(cls, settings: Namespace) -> Aliases:
        """Return the relations in the variables of a settings module."""
        return cls(settings["DATABASES"], settings.get(FORMER_DATABASES))

    @classmethod
    def of_settings(cls, settings: Any) -> Aliases:
        """Return the relations in `django.conf.settings`."""
        return cls(settings.DATABASES, getattr(settings, FORMER_DATABASES, None))

    def _precedence(self, alias: str) -> tuple[bool, ...]:
        """Return a sort key that puts a replicated database before its other aliases."""
        entry = self._entries[alias]
        is_uri = str(entry.get("NAME")).startswith("file:")
        return (
            entry.get("ENGINE") != ENGINE,
            alias != "default",
            is_uri or bool(_mirror_of(entry)),
            bool(REPLICA_WORDS.search(alias)),
        )

    def _classify(self, alias: str) -> None:
        entry = self._entries[alias]
        address = address_of(entry)
        if entry.get(FOLLOWS) or address is None:
            return
        if self._may_follow(alias) and (database := self._database_at(address)):
            self.followed[alias] = database
            if address != self._addresses[database][0] and not self._looks_like_replica(alias):
                self.unconfirmed.add(alias)
        elif entry.get("ENGINE") == ENGINE:
            self._addresses[alias] = [address, *self._former.get(alias, ())]

    def _looks_like_replica(self, alias: str) -> bool:
        entry = self._entries[alias]
        is_read_only = "mode=ro" in str(entry.get("NAME"))
        return is_read_only or bool(_mirror_of(entry) or REPLICA_WORDS.search(alias))

    def _may_follow(self, alias: str) -> bool:
        """Return False for an alias that is meant to be written to, or is declared separate."""
        keys = self._entries[alias].keys()
        return alias != "default" and keys.isdisjoint({FOLLOWS, RESERVED_FOR, SHARDED_APPS})

    def _database_at(self, address: Address) -> str | None:
        owners = [alias for alias, addresses in self._addresses.items() if address in addresses]
        # Another database may have taken over a former address.
        current = [alias for alias in owners if self._addresses[alias][0] == address]
        return next(iter(current or owners), None)

    def _follow_chain(self, alias: str) -> None:
        """Resolve `FOLLOWS` and `TEST["MIRROR"]`, which may name another read-only alias."""
        current: str | None = alias
        for _ in self._entries:  # The references may form a cycle.
            current = self._reference_of(current) if current else None
            if current in self._addresses:
                self.followed[alias] = current
                return

    def _reference_of(self, alias: str) -> str | None:
        """Return the alias that is known to have the same data as `alias`."""
        if alias in self.followed:
            return self.followed[alias]
        entry = self._entries.get(alias, {})
        if entry.get(FOLLOWS) and alias != "default":
            return str(entry[FOLLOWS])
        mirror = _mirror_of(entry)
        return mirror if mirror and self._is_replica_of(alias, mirror) else None

    def _is_replica_of(self, alias: str, mirror: str) -> bool:
        """Return whether a test mirror is known to be a replica outside of tests too.

        `MIRROR` alone proves nothing. Projects also use it to keep the test runner from creating a
        copy of an unrelated database.
        """
        if not self._may_follow(alias) or self._entries[alias].get("ENGINE") == ENGINE:
            return False
        return self._shares_name(alias, mirror) or bool(REPLICA_WORDS.search(alias))

    def _shares_name(self, alias: str, other: str) -> bool:
        address = address_of(self._entries[alias])
        others = [address_of(self._entries.get(other, {})), *self._addresses.get(other, ())]
        return address is not None and any(map(address.has_same_name, filter(None, others)))

    # -- Aliases that might be the same database ------------------------------------------------

    def is_undecided(self, alias: str) -> bool:
        """Return whether an alias neither follows a database nor is declared to be separate."""
        return alias in self._entries and alias not in self.followed and self._may_follow(alias)

    def doubts(self) -> list[Doubt]:
        """Return the aliases that resemble an alias of a replicated database."""
        unreplicated = [
            alias for alias, entry in self._entries.items() if entry.get("ENGINE") != ENGINE
        ]
        doubts = map(self._doubt_about, filter(self.is_undecided, unreplicated))
        return list(filter(None, doubts))

    def _doubt_about(self, alias: str) -> Doubt | None:
        mirror = _mirror_of(self._entries[alias])
        mirror = self.followed.get(mirror, mirror)
        if mirror in self._addresses:
            return Doubt(alias, mirror, f"It is a test mirror of {mirror!r}.")
        for database in self._addresses:
            if self._shares_name(alias, database):
                evidence = f"It has the same NAME as the database that {database!r} has replaced."
                return Doubt(alias, database, evidence)
        if REPLICA_WORDS.search(alias) and (namesake := self._namesake_of(alias)):
            return Doubt(alias, namesake, "Its alias suggests a replica.")
        return None

    def _namesake_of(self, alias: str) -> str | None:
        """Return the replicated database that an alias such as `orders_replica` refers to."""
        if _mirror_of(self._entries[alias]):
            return None  # It mirrors a database that is not replicated.
        named = [other for other in self._entries if other != alias and other in alias]
        database = max(named, key=len, default="default")
        database = self.followed.get(database, database)
        return database if database in self._addresses else None


class Doubt(NamedTuple):
    """An alias that may or may not be the same database as a replicated database."""

    alias: str
    database: str
    evidence: str
    """A sentence that says why the alias may be the same database."""

    @property
    def message(self) -> str:
        return (
            f"DATABASES[{self.alias!r}] may be another alias of the replicated database "
            f"{self.database!r}, but it does not see that database's writes. {self.evidence}"
        )

    @property
    def hint(self) -> str:
        setting = f'DATABASES["{self.alias}"]["{FOLLOWS}"]'
        return (
            f'If it should have the same data, set {setting} = "{self.database}", which makes it a '
            f"read-only alias of that database. If it is a separate database, set {setting} = None."
        )


def _mirror_of(entry: Entry) -> str:
    return str((entry.get("TEST") or {}).get("MIRROR") or "")


def redirect(databases: dict[str, Any], former: Mapping[str, Any] | None) -> list[str]:
    """Replace the entry of each alias that follows a database, and return those aliases.

    The entries are not modified in place, because two aliases may share a dictionary.
    """
    aliases = Aliases(databases, former)
    entries = {
        alias: _read_only_entry(databases[alias], database, databases[database])
        for alias, database in aliases.followed.items()
    }
    for alias in aliases.unconfirmed:
        entries[alias][UNCONFIRMED] = True
    for alias, entry in databases.items():
        # Test settings may replace the followed database with a database that is not replicated.
        database = str(entry.get(FOLLOWS)) if isinstance(entry, Mapping) else ""
        if alias not in entries and database in databases and not entry.get("ENGINE"):
            entries[alias] = {**databases[database], "TEST": {"MIRROR": database}}
    databases.update(entries)
    return list(entries)


def _read_only_entry(entry: Entry, alias: str, database: Entry) -> dict[str, Any]:
    """Return the entry of an alias that follows the entry `database`, whose key is `alias`.

    `ATOMIC_REQUESTS` is dropped. There is nothing to roll back, and the transaction's snapshot
    would hide the writes that a view has committed through the other alias.
    """
    address = address_of(entry)
    source = entry if address and address.vendor == SQLITE else database
    options = dict(source.get("OPTIONS") or {})
    options.pop("raft", None)
    if "init_command" in options:
        # The backend enforces this PRAGMA's effect itself, and still needs its temporary tables.
        commands = options["init_command"].split(";")
        options["init_command"] = ";".join(
            sql for sql in commands if "query_only" not in sql.lower()
        )
    inherited = ("NAME", "TIME_ZONE", "CONN_MAX_AGE", "CONN_HEALTH_CHECKS")
    return {
        **{key: database[key] for key in inherited if key in database},
        "ENGINE": READ_ONLY_ENGINE,
        FOLLOWS: alias,
        "OPTIONS": options,
        "TEST": {"MIRROR": alias},
    }
