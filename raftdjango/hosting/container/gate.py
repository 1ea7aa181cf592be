"""Gather the facts from which `decision.py` decides whether the container may serve."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.formats.archive import markers
from raftdjango.hosting.container.bucket import is_preview_of_volume
from raftdjango.hosting.container.decision import RECLAIM_VARIABLE, Action, Facts, decide

if TYPE_CHECKING:
    from raftdjango.formats.archive.missing_writes import Finding
    from raftdjango.hosting.container.decision import Bucket, Decision
    from raftdjango.hosting.container.machine import Machine

RAFTNODE_START_S = 60.0
"""A raftnode that is starting cannot ask the bucket, so this time does not count as waiting."""


def gather_facts(machine: Machine, bucket: Bucket | None) -> Facts:
    """Return the facts that determine what to do with the bucket."""
    files = machine.files
    if files.is_claimed:  # This spares a running site the cost of opening its database.
        return Facts(has_site=True, is_claimed=True)
    has_site = machine.has_site()
    return Facts(
        has_site=has_site,
        is_superseded=files.is_superseded,
        shared_until_ms=files.shared_until_ms,
        bucket=bucket if bucket and bucket.has_site == has_site else None,
        preview=machine.preview,
        is_preview_of_volume=is_preview_of_volume(machine),
        reclaim=machine.variables.get(RECLAIM_VARIABLE, ""),
    )


class Gate:
    """Remembers what this container has learned about its volume, and how long it has waited."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.is_confirmed = False
        """Whether, at any time since the start, the volume was known to be current."""
        self._waiting_since = machine.monotonic() + RAFTNODE_START_S
        self._follows_restore = False

    def prepare_volume(self) -> None:
        """Call this before the raftnode starts, unless another container is using the volume."""
        machine = self._machine
        files = machine.files
        if not machine.has_site():
            files.forget()  # The databases may have been set aside.
        elif files.marked_at is None:
            # Release 0.8 has recorded no time, but it refreshed its marker while it was running.
            files.record_marked_at(max(machine.last_modified_at() - markers.REFRESH_INTERVAL_S, 0))
        if is_preview_of_volume(machine):
            files.give_up_claim()

    def note_restore(self) -> None:
        """The data has been chosen, so writes that it is missing no longer keep the site down."""
        self._follows_restore = True

    def decide(self, *, is_serving: bool, misfit: str = "") -> Decision:
        machine = self._machine
        facts = gather_facts(machine, machine.read_published())
        if facts.is_superseded or not facts.has_site:
            self.is_confirmed = False
            self._waiting_since = machine.monotonic()
        elif not self.is_confirmed:
            self.is_confirmed = self._finds_proof(facts)
        missing_writes = self._find_missing_writes(is_serving=is_serving)
        is_in_doubt = not is_serving and bool(missing_writes or not self.is_confirmed)
        has_serving_peer = is_in_doubt and self._ask_raftnode()
        facts = replace(
            facts,
            is_confirmed=self.is_confirmed,
            missing_writes=missing_writes,
            waited_s=machine.monotonic() - self._waiting_since,
            has_serving_peer=has_serving_peer,
            is_serving=is_serving,
            misfit=misfit,
        )
        return decide(facts)

    def _finds_proof(self, facts: Facts) -> bool:
        machine = self._machine
        if not machine.has_archive or markers.is_recent(
            machine.files.marked_at or 0, machine.now()
        ):
            return True
        # The bucket is not this site's, so it says nothing about the volume.
        has_answer = facts.bucket is not None and not facts.bucket.error
        return has_answer and decide(facts).action is Action.NONE

    def _ask_raftnode(self) -> bool:
        """Return whether a peer is serving, and note what else the answer shows."""
        status = self._machine.status()
        if not status.get("archive"):  # The raftnode has not opened the main database yet.
            return False
        self._waiting_since = min(self._waiting_since, self._machine.monotonic())
        return status.get("has_serving_peer", False)

    def _find_missing_writes(self, *, is_serving: bool) -> list[Finding]:
        """Return the findings that must keep the site from starting."""
        findings = self._machine.read_findings()
        files = self._machine.files
        known = files.served_without
        timelines = sorted(finding.timeline for finding in findings)
        if is_serving:
            self._follows_restore = False
            if timelines != known:
                files.record_served_without(timelines)
        if is_serving or self._follows_restore:
            return []
        return [finding for finding in findings if finding.timeline not in known]
