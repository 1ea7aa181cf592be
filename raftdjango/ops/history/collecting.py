"""Assembles commits into changes, and marks the changes that have been undone."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client.ids import MACHINE_HASH_SLICE, ORIGIN_SLICE, machine_hash
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, main_alias
from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS
from raftdjango.formats.archive.writing import is_restore
from raftdjango.formats.entries import member_name
from raftdjango.formats.entries.origins import read_origin
from raftdjango.formats.system_tables.schema import MEMBER
from raftdjango.ops.history.changes import (
    PARTIAL_PREFIX,
    UNFINISHED_SUFFIX,
    Change,
    ChangeId,
    ChangeKind,
    TableCount,
)
from raftdjango.ops.history.commits import is_commit, proposal_id_of
from raftdjango.ops.history.counting import Tally
from raftdjango.ops.history.writes import Outline
from raftdjango.storage.tables import FILE_TABLE, display_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.entries.origins import Origin
    from raftdjango.ops.history.commits import Gap

_COUNTS_BY_VERB = {
    "INSERT": TableCount(inserted=1),
    "UPDATE": TableCount(updated=1),
    "DELETE": TableCount(deleted=1),
}


def change_key(proposal_id: bytes, origin: Origin | None) -> bytes:
    """Return the value that the commits of one change share. A commit without origin is alone."""
    return proposal_id[ORIGIN_SLICE] if origin else proposal_id


def machine_names() -> dict[bytes, str]:
    """Return the names of the site's machines, by the hash that their proposal ids contain."""
    settings = get_settings()
    names = [settings.node_id, *settings.nodes]
    path = database_path(main_alias())
    with suppress(sqlite3.Error, OSError), closing(connect_read_only(path)) as connection:
        members = connection.execute(f"SELECT node_id FROM {MEMBER}")
        names += [member_name(member) for (member,) in members]
    return {machine_hash(name): name for name in names}


def _merge(*origins: Origin) -> Origin:
    """Combine what two commits say about their origin.

    A request can commit before Django has resolved its route or loaded its user. An undo is
    unfinished in all commits but one.
    """
    earlier, later = sorted(
        origins, key=lambda origin: (not origin.name.endswith(UNFINISHED_SUFFIX), origin.age_ms)
    )
    return later._replace(user=later.user or earlier.user, assigned=())


class Undo(NamedTuple):
    """A change that has taken back other changes."""

    id: ChangeId
    origin: Origin
    time_ms: int

    @property
    def is_partial(self) -> bool:
        """Whether the undo has left some rows, or has not finished."""
        name = self.origin.name
        return name.startswith(PARTIAL_PREFIX) or name.endswith(UNFINISHED_SUFFIX)


class Undos:
    """The undos in some part of the log. Add the main database's commits first."""

    def __init__(self) -> None:
        self.by_origin: dict[bytes, Undo] = {}

    def add(self, alias: str, entry: FeedEntry, origin: Origin | None) -> None:
        """Record an entry if it is a commit of an undo. Adding an entry again has no effect."""
        if not (origin and origin.undoes and is_commit(entry)):
            return
        origin_id = proposal_id_of(entry.command or b"")[ORIGIN_SLICE]
        undo = self.by_origin.get(origin_id) or Undo(
            ChangeId(alias, entry.index), origin, entry.time_ms
        )
        self.by_origin[origin_id] = undo._replace(origin=_merge(undo.origin, origin))

    def of(self, origin_id: bytes, named: ChangeId | None = None) -> tuple[ChangeId | None, bool]:
        """Return the undo of a change that is still in effect, and whether it is partial.

        The commits of an earlier release share origin ids, so the undo must also have `named` them.
        """
        candidates = []
        for own_id, undo in self.by_origin.items():
            names = undo.origin.name.removeprefix(PARTIAL_PREFIX).split(", ")
            if origin_id not in undo.origin.undoes or (named and str(named) not in names):
                continue
            redo, is_partly_redone = self.of(own_id)
            if redo is None or is_partly_redone:
                is_whole = redo is None and not undo.is_partial
                candidates.append((is_whole, undo.time_ms, undo.id))
        if not candidates:
            return None, False
        is_whole, _, undo_id = max(candidates)
        return undo_id, not is_whole


class ChangeBuilder:
    """Collects the commits of one change: the main database's first, and each in log order."""

    def __init__(self) -> None:
        self._commits: dict[str, list[int]] = {}
        self._tallies: dict[str, Tally] = {}
        self._proposal_id = b""
        self._origin: Origin | None = None
        self._kind = ChangeKind.WRITE
        self._times_ms: tuple[int, ...] = ()
        self._began_ms = float("inf")
        self._has_first_proposal = False

    def add(self, alias: str, entry: FeedEntry, origin: Origin | None) -> None:
        """Add an entry of the change. A failed entry only helps to tell when the change began."""
        age_ms = origin.age_ms if origin else 0
        self._began_ms = min(self._began_ms, entry.time_ms - age_ms)
        self._has_first_proposal |= age_ms == 0
        if not is_commit(entry):
            return
        outline = Outline.of(entry)
        if alias not in self._commits:
            self._commits[alias] = []
            self._tallies[alias] = Tally()
        self._commits[alias].append(entry.index)
        self._tallies[alias].add(outline)
        self._proposal_id = proposal_id_of(entry.command or b"")
        times_ms = (*self._times_ms, entry.time_ms)
        self._times_ms = min(times_ms), max(times_ms)
        if origin:
            self._origin = _merge(self._origin or origin, origin)
        if is_restore(entry):
            self._kind = ChangeKind.RESTORE
        elif outline.header.fence and self._kind is ChangeKind.WRITE:
            self._kind = ChangeKind.MIGRATION

    @property
    def has_commits(self) -> bool:
        """Whether a commit has been added."""
        return bool(self._commits)

    def gap_within(self, gaps: Iterable[Gap]) -> Gap | None:
        """Return a gap that may hide commits of the change."""
        if self._origin is None:
            return None
        began_ms = self._began_ms - (0 if self._has_first_proposal else CLOCK_SKEW_MAX_MS)
        return next((gap for gap in gaps if gap.until_ms > began_ms), None)

    def build(self, undos: Undos, machines: Mapping[bytes, str], *, is_whole: bool) -> Change:
        """Return the change. At least one commit must have been added."""
        alias, indexes = next(iter(self._commits.items()))
        change_id = ChangeId(alias, indexes[0])
        origin_id = self._proposal_id[ORIGIN_SLICE]
        undone_by, is_partly_undone = undos.of(origin_id, None if self._origin else change_id)
        return Change(
            id=change_id,
            origin_id=origin_id,
            origin=self._origin,
            time_ms=self._times_ms[0],
            last_time_ms=self._times_ms[-1],
            machine=machines.get(self._proposal_id[MACHINE_HASH_SLICE], ""),
            kind=self._kind,
            commits=self._commits,
            counts={alias: tally.counts() for alias, tally in self._tallies.items()},
            files={
                display_name(*map(str, key)): _COUNTS_BY_VERB[verb]
                for tally in self._tallies.values()
                for key, verb in tally.verbs_by_key(FILE_TABLE).items()
                if verb
            },
            is_whole=is_whole,
            undone_by=undone_by,
            is_partly_undone=is_partly_undone,
        )


class Collector:
    """Picks the commits of some changes, and all undos, out of the entries that it is given."""

    def __init__(self, keys: Iterable[bytes], undos: Undos) -> None:
        self.builders = {key: ChangeBuilder() for key in keys}
        self._undos = undos

    def read(self, alias: str, entries: Iterable[FeedEntry], *, has_undos: bool = True) -> None:
        """Read entries in log order. Pass `has_undos=False` if their undos are already known."""
        builders = self.builders
        for entry in entries:
            if not entry.command:
                continue
            proposal_id = proposal_id_of(entry.command)
            if not (has_undos or proposal_id[ORIGIN_SLICE] in builders or proposal_id in builders):
                continue
            origin = read_origin(entry.command)
            self._undos.add(alias, entry, origin)
            if builder := builders.get(change_key(proposal_id, origin)):
                builder.add(alias, entry, origin)
