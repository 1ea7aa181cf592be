"""Records a group's events and keeps the audit trail in sync across all members.

The audit trail is not stored in the Raft log because it is needed most when nothing can be
committed. Instead, each member report includes a digest of the audit trail, and members whose
digests differ exchange their events.

The digest covers the events' texts, but members do not have to word an event identically. Events
are deduplicated by key, and every member retains the same version of each event.
"""

from __future__ import annotations

import fnmatch
import os
import zlib
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Any

from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.wire.legacy_texts import OUTAGE_START_SUFFIX, is_outage_start
from raftdjango.formats.wire.peer_pb2 import AuditTrail
from raftdjango.formats.wire.status import MemberState
from raftdjango.node.problems import sentence, with_reason
from raftdjango.node.status.audit_trail.files import (
    merge_events,
    new_event,
    read_events,
    write_events,
)
from raftdjango.utils.files import unsynced
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.status import AlertStatus, EventStatus, MemberStatus, Status
    from raftdjango.node.status.audit_trail.files import Event


class AuditTrailKeeper:
    """The audit trail of one group.

    The instance is reused when the group is reopened. It must only be used on the event loop.
    """

    def __init__(self, group_dir: Path, node: str) -> None:
        self._directory = group_dir
        self._node = node
        self.events: list[Event] = []
        """The events, newest first."""
        self.digest = 0
        self._is_saved = True
        self._last_observed_by_key: dict[str, Any] = {}
        """The status values that were seen by the previous call to `observe_status`."""
        self.add(read_events(group_dir / layout.AUDIT_TRAIL))

    def record(self, kind: str, text: str, *, node: str = "", **fields: Any) -> None:
        """Record an event about `node`, which defaults to this node.

        Any additional keyword arguments are passed to `new_event`.
        """
        self.add([new_event(kind, node or self._node, text, **fields)])

    def add(self, events: Iterable[Event]) -> None:
        """Merge events into the audit trail."""
        # Copy the events, because a protobuf submessage keeps its entire parent message in memory.
        self.events = merge_events([*self.events, *map(copy, events)])
        digest = zlib.crc32(AuditTrail(events=self.events).SerializeToString())
        if digest != self.digest:
            self._is_saved = False
        self.digest = digest

    def save(self) -> None:
        """Collect the events submitted by other processes, and save the audit trail if needed."""
        # Errors such as a full disk can be ignored because the other members also store the events.
        with suppress(OSError):
            # This runs every second, and `Path.glob()` would take several times as long.
            all_names = os.listdir(self._directory)  # noqa: PTH208
            names = fnmatch.filter(all_names, layout.AUDIT_NOTE.format("*"))
            submitted_paths = [self._directory / name for name in names]
            if submitted_paths:
                self.add(event for path in submitted_paths for event in read_events(path))
            if not self._is_saved:
                # Submitted events must be on disk before their own files are deleted.
                trail_path = self._directory / layout.AUDIT_TRAIL
                write_events(trail_path, self.events, sync=bool(submitted_paths))
                self._is_saved = True
            for path in submitted_paths:
                unsynced.remove(path)

    def latest(self, kind: str) -> EventStatus | None:
        """Return the newest event of the given kind, formatted for the status, or None."""
        event = next((event for event in self.events if event.kind == kind), None)
        if event is None:
            return None
        return {"time": round(event.time), "node": event.node, "text": event.text}

    def latest_alert(self) -> AlertStatus | None:
        """Return the newest event that `raftctl alerts` has recorded on any machine, or None."""
        event = next((event for event in self.events if event.kind == "alert"), None)
        return None if event is None else {"time": event.time, "key": event.key}

    # -- Events that this node observes ----------------------------------------------------------

    def on_members(self, before: Mapping[str, MemberRow], after: Mapping[str, MemberRow]) -> None:
        """Record an event for each member that has joined, been removed or been promoted."""
        old_members = _joined_members(before)
        new_members = _joined_members(after)
        for member, row in (old_members | new_members).items():
            name = member_name(member)
            if member not in old_members:
                kind = "join"
                text = f"{name} joined the cluster."
            elif member not in new_members:
                kind = "removal"
                text = f"{name} was removed from the cluster."
            elif old_members[member].role == MemberRole.OBSERVER and row.role == MemberRole.VOTER:
                kind = "promotion"
                text = f"{name} was promoted to a voter."
            else:
                continue
            self.record(kind, text, node=name, key=f"{kind} {member} {row.incarnation.hex()}")

    def observe_status(self, status: Status) -> None:
        """Record events for any changes in this node's status since the previous call."""
        if self._has_new_value("healed", status["healed"]):
            self.record("healing", sentence(f"{self._node} has {status['healed']}"))
        if self._has_new_value("differs", status["differs"]):
            text = with_reason(f"{self._node} was taken out of service.", status["differs"])
            self.record("difference", text)
        index = status["compared_index"]
        if self._has_new_value("compared_index", index):
            text = f"The members compared their databases at log index {index:,}."
            self.record("comparison", text, key=f"comparison {status['cluster_id']} {index}")
        if status["role"] == "leader":
            for row in status["members"]:
                self._observe_member(row)

    def _has_new_value(self, key: str, value: object) -> bool:
        """Remember a status value, and return whether it is non-empty and has changed."""
        previous = self._last_observed_by_key.get(key)
        self._last_observed_by_key[key] = value
        return bool(value) and value != previous

    def _observe_member(self, row: MemberStatus) -> None:
        """Record the start or end of a member's outage, unless it has already been recorded."""
        if row["wanted"] == "leaving" or row["state"] == MemberState.UNKNOWN:
            return
        name = row["id"]
        is_down = row["state"] == MemberState.DOWN
        last_event = self._last_outage_event(name)
        was_down = last_event is not None and _starts_outage(last_event)
        event_time = row["since"] if is_down else wall_time()
        if event_time is None or is_down == was_down:
            return
        if last_event is not None:
            # Keep the events in order, even if the previous event was stamped by a fast clock.
            event_time = max(event_time, last_event.time + 0.001)
        self._record_outage(name, event_time, is_down=is_down)

    def _record_outage(self, name: str, event_time: float, *, is_down: bool) -> None:
        text = f"{name} {OUTAGE_START_SUFFIX}" if is_down else f"{name} is responding again."
        state = MemberState.DOWN if is_down else MemberState.UP
        key = f"{os.urandom(8).hex()}.{state.value}"
        self.record("outage", text, node=name, at=event_time, key=key)

    def _last_outage_event(self, node: str) -> Event | None:
        for event in self.events:
            if event.node == node and event.kind == "outage":
                return event
        return None


def _starts_outage(event: Event) -> bool:
    """Return whether an `outage` event marks the start of an outage rather than its end."""
    _, _, state = event.key.partition(".")
    return state == MemberState.DOWN if state else is_outage_start(event.text)


def _joined_members(rows: Mapping[str, MemberRow]) -> dict[str, MemberRow]:
    """Return the rows of the machines that have actually joined the cluster."""
    return {
        member: row
        for member, row in rows.items()
        if row.incarnation and row.role is not MemberRole.EXPECTED
    }
