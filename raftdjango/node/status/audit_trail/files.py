"""Stores a group's audit trail in its folder.

    audit_trail   the events that the raftnode knows, as an `AuditTrail` message
    audit-*.note  one event that another process has left for the raftnode

The files are not synced: a node that loses them gets the events from the other members again.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.data_dir import layout
from raftdjango.fileio.durable import write_atomically
from raftdjango.wire.peer_pb2 import AuditTrail

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

Event = AuditTrail.Event

KIND_EVENTS_MAX = 25
"""So many events are kept of each kind, so that frequent elections displace no restore."""
TEXT_MAX = 500


def wall_time() -> float:
    """Return the Unix time, which is only ever shown to people."""
    return time.time()  # noqa: TID251


def new_event(
    kind: str, node: str, text: str, *, asked_by: str = "", key: str = "", at: float | None = None
) -> Event:
    """Return an event of the time `at`, by default of now.

    Members that see the same thing give it the same `key`, and the earliest of their events stays.
    """
    return Event(
        key=key or os.urandom(8).hex(),
        time=wall_time() if at is None else at,
        kind=kind,
        node=node,
        text=storable(text, TEXT_MAX),
        asked_by=storable(asked_by, TEXT_MAX),
    )


def storable(text: str, length: int) -> str:
    """Cut a text, and escape what protobuf refuses: a file's name may not be UTF-8."""
    return text[:length].encode(errors="backslashreplace").decode()


def merged(events: Iterable[Event]) -> list[Event]:
    """Return the distinct events that are kept, newest first, whatever order they come in."""
    ordered = sorted(events, key=lambda each: (each.time, each.SerializeToString()), reverse=True)
    earliest = {event.key: place for place, event in enumerate(ordered)}
    counts: Counter[str] = Counter()
    kept = []
    for place, event in enumerate(ordered):
        if earliest[event.key] == place and counts[event.kind] < KIND_EVENTS_MAX:
            counts[event.kind] += 1
            kept.append(event)
    return kept


def read_events(path: Path) -> list[Event]:
    """Return the events in a file, or none if it is missing or damaged."""
    try:
        return list(AuditTrail.FromString(path.read_bytes()).events)
    except (OSError, DecodeError):
        return []


def read_all(group_dir: Path) -> list[Event]:
    """Return the audit trail with the notes that the raftnode has not taken yet, newest first."""
    # The notes are read first, because the raftnode moves them into the audit trail.
    paths = [*group_dir.glob(layout.AUDIT_NOTE.format("*")), group_dir / layout.AUDIT_TRAIL]
    return merged(event for path in paths for event in read_events(path))


def write_events(path: Path, events: Iterable[Event]) -> None:
    """Replace a file atomically, or raise `OSError`."""
    write_atomically(path, AuditTrail(events=events).SerializeToString(), sync=False)


def leave_note(group_dir: Path, event: Event) -> Path:
    """Leave an event for the raftnode, which deletes the returned file once it has taken it."""
    path = group_dir / layout.AUDIT_NOTE.format(event.key)
    write_events(path, [event])
    return path
