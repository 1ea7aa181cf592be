"""Stores a group's audit trail in the group's directory.

    audit_trail   the events known to the raftnode, encoded as an `AuditTrail` message
    audit-*.note  a single event that another process has submitted to the raftnode

Submitted events are synced to disk, because alerts rely on them, for example to find the last
backup. The raftnode does not sync its own observations, so that a slow disk cannot block the event
loop during an election. A node that loses events receives them again from the other members.
"""

from __future__ import annotations

import os
from collections import Counter
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.formats.data_dir import layout
from raftdjango.formats.wire.peer_pb2 import AuditTrail
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

Event = AuditTrail.Event

EVENTS_PER_KIND_MAX = 25
"""Maximum number of retained events of each kind. The limit is per kind so that frequent events,
such as elections, cannot evict rare events, such as restores."""
TEXT_LENGTH_MAX = 500


def new_event(
    kind: str, node: str, text: str, *, asked_by: str = "", key: str = "", at: float | None = None
) -> Event:
    """Return an event that occurred at the Unix time `at`, which defaults to the current time.

    Members that observe the same occurrence must use the same `key`. Only the earliest event with a
    given key is retained.
    """
    return Event(
        key=key or os.urandom(8).hex(),
        time=wall_time() if at is None else at,
        kind=kind,
        node=node,
        text=sanitize_text(text, TEXT_LENGTH_MAX),
        asked_by=sanitize_text(asked_by, TEXT_LENGTH_MAX),
    )


def sanitize_text(text: str, length_max: int) -> str:
    """Truncate a string, and escape the characters that protobuf would reject.

    Escaping is necessary because the string may contain a file name that is not valid UTF-8.
    """
    return text[:length_max].encode(errors="backslashreplace").decode()


def merge_events(events: Iterable[Event]) -> list[Event]:
    """Deduplicate events, apply the limit for each kind, and return the result, newest first.

    The result does not depend on the order of the input, so all members arrive at the same list.
    """
    ordered = sorted(
        events, key=lambda event: (event.time, event.SerializeToString()), reverse=True
    )
    earliest_position_by_key = {event.key: position for position, event in enumerate(ordered)}
    count_by_kind: Counter[str] = Counter()
    retained = []
    for position, event in enumerate(ordered):
        if (
            earliest_position_by_key[event.key] == position
            and count_by_kind[event.kind] < EVENTS_PER_KIND_MAX
        ):
            count_by_kind[event.kind] += 1
            retained.append(event)
    return retained


def read_events(path: Path) -> list[Event]:
    """Return the events in a file, or an empty list if the file is missing or corrupt."""
    try:
        return list(AuditTrail.FromString(path.read_bytes()).events)
    except (OSError, DecodeError):
        return []


def read_all_events(group_dir: Path) -> list[Event]:
    """Return all events, newest first, including those that the raftnode has not collected yet."""
    # Read the submitted events first. In the opposite order, an event would be missed if the
    # raftnode moved it into the audit trail between the two reads.
    paths = [*group_dir.glob(layout.AUDIT_NOTE.format("*")), group_dir / layout.AUDIT_TRAIL]
    return merge_events(event for path in paths for event in read_events(path))


def write_events(path: Path, events: Iterable[Event], *, sync: bool = True) -> None:
    """Atomically replace a file with the given events. Raise `OSError` if that fails."""
    write = durable.write_atomically if sync else unsynced.write
    write(path, AuditTrail(events=events).SerializeToString())


def submit_event(group_dir: Path, event: Event) -> Path:
    """Write an event to a file for the raftnode to collect, and return the file's path.

    The raftnode deletes the file after adding the event to the audit trail.
    """
    path = group_dir / layout.AUDIT_NOTE.format(event.key)
    write_events(path, [event])
    return path
