"""Stores the results of restore rehearsals as events, which reach all members even in an outage."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.status.audit_trail.files import new_event, read_all_events
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from raftdjango.node.status.audit_trail.files import Event

EVENT_KIND = "rehearsal"
KEY_PATTERN = re.compile(r"\w+\.(?P<outcome>ok|failed)\.(?P<timeline>[\w-]*)\.(?P<base>\d+)")


class Rehearsal(NamedTuple):
    """The result of one database's rehearsal."""

    node: str
    text: str
    has_failed: bool
    timeline: str = ""
    """The name of the timeline that was read, or "" if the rehearsal never ran or was killed."""
    base_index: int = 0
    """The log index of that timeline's newest base backup."""
    time: float = 0.0

    def to_event(self, previous: Rehearsal | None) -> Event:
        """Return an event that supersedes `previous`, even if a fast clock stamped that result."""
        outcome = "failed" if self.has_failed else "ok"
        key = f"{os.urandom(8).hex()}.{outcome}.{self.timeline}.{self.base_index}"
        event_time = max(wall_time(), previous.time + 0.001 if previous else 0)
        return new_event(EVENT_KIND, self.node, self.text, key=key, at=event_time)


def last_rehearsal(events: Iterable[Event]) -> Rehearsal | None:
    """Return the newest result among the events, which must be sorted newest first."""
    return next(rehearsal_results(events), None)


def last_completed_rehearsal(events: Iterable[Event]) -> Rehearsal | None:
    """Return the newest result of a rehearsal that tested the archive's files."""
    return next((result for result in rehearsal_results(events) if result.timeline), None)


def rehearsal_results(events: Iterable[Event]) -> Iterator[Rehearsal]:
    """Yield the results among the events, in the same order."""
    for event in events:
        if event.kind == EVENT_KIND and (key := KEY_PATTERN.match(event.key)):
            yield Rehearsal(
                node=event.node,
                text=event.text,
                has_failed=key["outcome"] == "failed",
                timeline=key["timeline"],
                base_index=int(key["base"]),
                time=event.time,
            )


def failed_base_index(group_dir: Path, timeline: str) -> int:
    """Return the index of the base backup with which the last rehearsal failed, or 0 if none did.

    The archiver then takes a newer base backup, which does not depend on the faulty files.
    """
    last = last_completed_rehearsal(read_all_events(group_dir))
    return last.base_index if last and last.has_failed and last.timeline == timeline else 0
