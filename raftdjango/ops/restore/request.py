"""What the operator has asked a restore to do, as one immutable value.

The options are parsed where they are typed. The operator's computer sends the value to a machine.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from raftdjango.conf import backed_up_aliases, main_alias
from raftdjango.ops.errors import UsageError

VERSION_MISMATCH = (
    "Nothing was changed, because the site runs another version of raftdjango than your computer. "
    "Check out the commit that is deployed, install its requirements, and run the command again."
)


@dataclass(frozen=True, kw_only=True)
class Source:
    """The source of the data: either a backup file or a point in time in the archive."""

    file: str | None = None
    """The path of the backup, or of a directory of backups if the command covers all databases."""
    storage: str | None = None
    """The `STORAGES` alias of the storage that contains `file`, or None for a local file."""
    run: str | None = None
    """The value of `--run`. If it is set, `file` is a directory."""
    newest_files: bool = False
    as_of: str | None = None
    """The value of `--as-of`: a time, a log index or "latest"."""
    archive: str | None = None
    """The location of the archive, or None to use the `ARCHIVE` setting."""
    timeline: str = ""
    """The value of `--timeline`: the name of a timeline or a prefix of that name."""
    excluded_aliases: tuple[str, ...] = ()
    """The databases that `--exclude` names."""

    @property
    def location(self) -> str:
        """The description of `file` for messages."""
        if self.storage is None:
            return str(self.file)
        storage = f"the storage {self.storage}"
        return storage if self.file == "." else f"{self.file} in {storage}"

    @property
    def aliases(self) -> list[str]:
        """The databases to read if the command covers the whole site."""
        return [alias for alias in backed_up_aliases() if alias not in self.excluded_aliases]


@dataclass(frozen=True, kw_only=True)
class RestoreRequest:
    """The validated options of `restore`, `import` or `adopt FILE`."""

    # What to restore
    source: Source
    alias: str = field(default_factory=main_alias)
    """The database to restore. With `all_databases`, the one that a log index belongs to."""
    all_databases: bool = False
    undo_points: tuple[str, ...] = ()
    """The values of `--undo`, which `site_sources.py` turns into sources."""
    source_by_alias: dict[str, Source] = field(default_factory=dict)
    """The databases that have a source of their own. Only `site_sources.py` sets this."""
    dismissed_timelines: str | None = None
    """The value of `--dismiss`."""
    dry_run: bool = False

    # Restoring only some rows
    missing_rows: tuple[str, ...] = ()
    """Tables or models whose deleted rows are restored."""
    includes_uploads: bool = False
    """Whether to restore the deleted uploads that the missing rows refer to."""
    skip_conflicts: bool = False
    trust_migrations: bool = False

    # The answers that the operator has given in advance. None means that the restore must ask.
    holds_tasks: bool | None = None
    empties_cache: bool | None = None
    may_skip_undo: bool = False
    same_site: bool = False
    skipped_nodes: tuple[str, ...] = ()

    # The circumstances
    is_adoption: bool = False
    """Whether the request comes from `adopt FILE`."""
    is_import: bool = False
    """Whether the files were copied to this machine, and have been described to the operator."""
    is_automatic: bool = False
    """Whether a container is restoring its lost site without an operator."""
    is_before_start: bool = False
    """Whether a deploy or a container will migrate and start the site for the first time."""
    retires_unfit_release: bool = False
    """Whether a deployed release that does not fit the data may not run until the next deploy."""
    timeout_s: float = 30.0
    """Maximum time to wait for the local raftnode."""

    @property
    def selects_rows(self) -> bool:
        """Whether only some rows are restored, so that later writes are kept."""
        return bool(self.missing_rows)

    @property
    def needs_pause(self) -> bool:
        """Whether the request replaces whole databases."""
        return not (self.selects_rows or self.dry_run or self.dismissed_timelines)

    def source_of(self, alias: str) -> Source:
        """Return the source of a database."""
        return self.source_by_alias.get(alias, self.source)

    def to_json(self) -> str:
        """Encode the request. Defaults are omitted, so another release needs only the rest."""
        default = asdict(RestoreRequest(source=Source(), alias=""))
        values = asdict(self)
        source = _differences(values.pop("source"), default["source"])
        return json.dumps({"source": source, **_differences(values, default)})

    @classmethod
    def from_json(cls, text: str) -> RestoreRequest:
        """Decode the result of `to_json()`. Ignoring an unknown field could widen the restore."""
        values = json.loads(text)
        try:
            return cls(source=Source(**_with_tuples(values.pop("source"))), **_with_tuples(values))
        except TypeError:
            raise UsageError(VERSION_MISMATCH) from None


def _differences(values: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value != defaults[name]}


def _with_tuples(values: dict[str, Any]) -> dict[str, Any]:
    return {name: tuple(item) if isinstance(item, list) else item for name, item in values.items()}
