"""Read settings without raising exceptions, so that the checks can report every error at once."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings

from raftdjango import conf
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.integration.checks.validators import (
    VALIDATORS,
    listen_problem,
    url_problem,
)
from raftdjango.testing.creation import has_test_databases

if TYPE_CHECKING:
    from collections.abc import Iterator


class LenientSettings:
    """The `RAFTDJANGO` setting, with defaults substituted for missing or invalid values."""

    def __init__(self) -> None:
        raw = getattr(django_settings, "RAFTDJANGO", None)
        self.is_dictionary = raw is None or isinstance(raw, dict)
        self.raw: dict[str, Any] = dict(raw) if isinstance(raw, dict) else {}
        self.valid = {
            key: self.raw[key]
            for key, (is_valid, _) in VALIDATORS.items()
            if key in self.raw and is_valid(self.raw[key])
        }
        """The subset of `raw` that has known keys and valid values."""
        defaults = conf.Settings()
        self.node_id = str(
            self.valid.get("NODE_ID") or os.environ.get(conf.NODE_ID_VARIABLE) or defaults.node_id
        )
        self.nodes: dict[Any, Any] = self.valid.get("NODES") or {self.node_id: conf.DEFAULT_URL}
        self.election_timeout_ms = int(
            self.valid.get("ELECTION_TIMEOUT_MS", defaults.election_timeout_ms)
        )
        self.heartbeat_ms = int(self.valid.get("HEARTBEAT_MS", defaults.heartbeat_ms))
        self.commit_timeout_s = float(self.valid.get("COMMIT_TIMEOUT_S", defaults.commit_timeout_s))
        self.secret = str(self.valid.get("SECRET", ""))
        self.listen = str(self.valid.get("LISTEN", ""))

    def data_dir(self) -> Path | None:
        """Return the configured or default data directory, or None if `DATA_DIR` is invalid."""
        if "DATA_DIR" in self.raw:
            return Path(self.valid["DATA_DIR"]).absolute() if "DATA_DIR" in self.valid else None
        aliases = [alias for alias in conf.replicated_aliases() if database_name_setting(alias)]
        if aliases:
            return conf.database_path(aliases[0]).parent / "raft"
        return Path("raft").absolute()

    def addresses(self) -> Iterator[tuple[str, str]]:
        """Yield a `(setting name, URL)` pair for each valid address in `NODES` and `LISTEN`."""
        for node_id, url in self.nodes.items():
            if not url_problem(url):
                yield f"NODES[{node_id!r}]", url
        if self.listen and not listen_problem(self.listen):
            yield "LISTEN", f"//{self.listen}"


def has_several_machines() -> bool:
    """Return whether other machines serve the same data as this one.

    A test run is alone, even if it inherits `NODES` from the production settings.
    """
    if not conf.replicated_aliases() or has_test_databases():
        return False
    settings = LenientSettings()
    data_dir = settings.data_dir()
    return len(settings.nodes) > 1 or (data_dir is not None and is_replica(data_dir))


def database_name_setting(alias: str) -> str:
    """Return a database's `NAME` as a string, or an empty string if it is not set."""
    return str(django_settings.DATABASES[alias].get("NAME") or "")
