"""Records what happens to a group, and makes all members have the same audit trail.

The trail is not in the log, because it matters most when nothing can be committed. Each report
carries a digest of it, and members whose digests differ send each other their events.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Any

from raftdjango.data_dir import layout
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.problems import sentence
from raftdjango.node.status.audit_trail.files import (
    merged,
    new_event,
    read_events,
    wall_time,
    write_events,
)
from raftdjango.wire.peer_pb2 import AuditTrail
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from raftdjango.node.status.audit_trail.files import Event
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.status import EventStatus, MemberStatus, Status

GONE = "stopped answering."
"""The text that marks the start of an outage in stored audit trails, so it must not change."""
BACK = "answers again."


class AuditTrailKeeper:
    """The audit trail of one group. It outlasts a reopening, and is used only on the event loop."""

    def __init__(self, group_dir: Path, node: str) -> None:
        self._directory = group_dir
        self._node = node
        self.events: list[Event] = []
        """The events, newest first."""
        self.digest = 0
        self._is_saved = True
        self._seen: dict[str, Any] = {}
        """The values in the status at the last `look`."""
        self.add(read_events(group_dir / layout.AUDIT_TRAIL))

    def note(self, kind: str, text: str, *, node: str = "", **fields: Any) -> None:
        """Record an event about `node`, by default this one. `fields` are those of `new_event`."""
        self.add([new_event(kind, node or self._node, text, **fields)])

    def add(self, events: Iterable[Event]) -> None:
        """Merge events into the audit trail."""
        # An event that is not copied keeps the whole message that it came in alive.
        self.events = merged([*self.events, *map(copy, events)])
        digest = zlib.crc32(AuditTrail(events=self.events).SerializeToString())
        self._is_saved &= digest == self.digest
        self.digest = digest

    def save(self) -> None:
        """Take the notes of other processes, and write the audit trail if it has changed."""
        with suppress(OSError):  # With a full disk the other members keep the events.
            if notes := list(self._directory.glob(layout.AUDIT_NOTE.format("*"))):
                self.add(event for path in notes for event in read_events(path))
            if not self._is_saved:
                write_events(self._directory / layout.AUDIT_TRAIL, self.events)
                self._is_saved = True
            for path in notes:
                path.unlink()

    def latest(self, kind: str) -> EventStatus | None:
        """Return the newest event of a kind as the status has it, or None."""
        for event in self.events:
            if event.kind == kind:
                return {"time": round(event.time), "node": event.node, "text": event.text}
        return None

    # -- what the node sees itself -------------------------------------------------------------

    def on_members(self, before: Mapping[str, MemberRow], after: Mapping[str, MemberRow]) -> None:
        """Record the changes that applied entries have made to the table of members."""
        were, are = _members(before), _members(after)
        for member, row in (were | are).items():
            name = member_name(member)
            if member not in were:
                kind, text = "join", f"{name} joined the cluster."
            elif member not in are:
                kind, text = "removal", f"{name} was removed from the cluster."
            elif (were[member].role, row.role) == (MemberRole.OBSERVER, MemberRole.VOTER):
                kind, text = "promotion", f"{name} was given a vote."
            else:
                continue
            self.note(kind, text, node=name, key=f"{kind} {member} {row.incarnation.hex()}")

    def look(self, status: Status) -> None:
        """Record what has changed in this node's status since the last call."""
        seen, self._seen = self._seen, {}
        for kind, text, value in (
            ("healing", "has", status["healed"]),
            ("difference", "left service:", status["differs"]),
        ):
            self._seen[kind] = value
            if value and value != seen.get(kind):
                self.note(kind, sentence(f"{self._node} {text} {value}"))
        self._seen["compared_index"] = index = status["compared_index"]
        if index and index != seen.get("compared_index"):
            text = f"The members compared their databases as of entry {index:,}."
            self.note("comparison", text, key=f"comparison {status['cluster_id']} {index}")
        if status["role"] == "leader":
            for row in status["members"]:
                self._look_at_member(row)

    def _look_at_member(self, row: MemberStatus) -> None:
        """Record that a member has gone or come back, unless the audit trail says so already."""
        name, is_down = row["id"], row["state"] == MemberState.DOWN
        if row["wanted"] == "leaving" or row["state"] == MemberState.UNKNOWN:
            return
        about = (each for each in self.events if each.node == name and each.kind == "outage")
        last = next(about, None)
        at = row["since"] if is_down else wall_time()
        if at is not None and is_down != (last is not None and last.text.endswith(GONE)):
            # The event follows the last one even if that came from a clock that is ahead.
            at = max(at, last.time + 0.001) if last else at
            self.note("outage", f"{name} {GONE if is_down else BACK}", node=name, at=at)


def _members(rows: Mapping[str, MemberRow]) -> dict[str, MemberRow]:
    """Return the rows of the machines that have run as members."""
    return {
        member: row
        for member, row in rows.items()
        if row.incarnation and row.role is not MemberRole.EXPECTED
    }
