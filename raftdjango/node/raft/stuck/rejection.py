"""Coordinates the rejection of an entry on which the appliers of all members are stuck.

A write is confirmed to the client as soon as one node has applied it. A majority is therefore not
enough to reject an entry: every member must agree.

1. A node that fails to apply an entry, or has been applying it for a long time, reports this to the
   other members. They respond with their own progress on the entry.
2. If all members have failed, or if an operator requests it, a node promises not to apply the entry
   before a certain cluster time. It writes the promise to disk and sends it to the other members.
   Every member that has not applied the entry makes the same promise.
3. Once the leader has a promise from every member, it appends a `Reject` entry that expires at the
   same time as the promises.
4. Each node reads the log ahead of its applier. The promise ends at the `Reject` entry or at the
   first entry whose time is past the promise's expiry. All nodes read the same log, so they reach
   the same decision.
5. Each node reopens the group. Depending on the decision, the new applier either records an error
   as the entry's apply result or tries to apply the entry again.

Promises expire so that a member that fails during these steps cannot block the others forever.
"""

from __future__ import annotations

import logging
import os
import struct
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore import NotLeader, ProposalRefused
from raftcore.types import Role
from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import (
    Barrier,
    Command,
    MemberRole,
    Reject,
    encode_command,
    member_name,
)
from raftdjango.formats.wire.legacy_texts import REJECTED_ENTRY_PREFIX
from raftdjango.formats.wire.peer_pb2 import StuckEntry
from raftdjango.node.applier import ApplyGate, EnvironmentFault
from raftdjango.node.applier.errors import may_be_caused_by_entry
from raftdjango.node.context import Component
from raftdjango.node.database.long_entry import table_names
from raftdjango.node.link.calls import RejectEntry
from raftdjango.node.problems import Blocks, ProblemKind
from raftdjango.node.raft import faults
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import FailureReason, RequestFailure
from raftdjango.node.raft.stuck.decision import Decision
from raftdjango.node.raft.stuck.record import Promise
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from collections.abc import Container
    from pathlib import Path

    from raftdjango.formats.entries import Body
    from raftdjango.formats.wire.status import Status, StuckEntryStatus
    from raftdjango.node.context import Handlers
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

REPORT_INTERVAL_S = 1.0
"""Interval between the reports that a stuck node sends to the other members."""
REPORT_AGE_S_MAX = 5.0
"""How long a report remains valid. A node whose applier has failed also waits this long to
see whether the other members fail too."""
PROMISE_DURATION_MS = 10_000
"""The duration of a promise, in cluster time."""
INTERRUPT_TIMEOUT_S = 30.0
"""Time after which the raftnode exits if the applier does not respond to being interrupted."""
REASON_LENGTH_MAX = 1000

OPERATOR_REJECTION_REASON = (
    f"{REJECTED_ENTRY_PREFIX}: All nodes were stuck on this write, so an operator rejected it."
)
_ALL_NODES_FAILED_REASON = f"{REJECTED_ENTRY_PREFIX} because no node could apply this write."

CRASHES_MAX = 3
"""Number of consecutive crashes at the same entry after which the node pauses."""
CRASH_RETRY_DELAY_S = 60.0
"""Time to wait before retrying an entry that has repeatedly crashed the raftnode."""
_CRASH_RECORD = struct.Struct("<QQ")
"""The index of the entry being applied, and the number of previous crashes at that entry."""


class Rejection(Component):
    """Runs the rejection protocol on this node."""

    def __init__(
        self,
        state: GroupState,
        raft: RaftReplication,
        database: LocalDatabase,
        passed_index: int | None,
    ) -> None:
        """Install the applier's gate and restore any promise that is stored on disk.

        `passed_index` is carried over from the previous `Rejection` instance for this group. It is
        None if the process is opening the group for the first time.
        """
        opened = state.opened
        self._state = state
        self._raft = raft
        self._database = database
        self._applier = database.applier
        self._record = opened.rejections
        self._crash_counter = CrashCounter(state.directory, last_index=opened.store.last_index)
        self._applier.gate = ApplyGate(self._record.rejected, self._crash_counter.on_entry)
        self._previous_run_index = opened.store.last_index if passed_index is None else passed_index
        """The index of the last entry that the raftnode may have applied before it restarted."""
        self._next_report_at = 0.0
        self._error: BaseException | None = None
        """The error that stopped the applier."""
        self._is_error_handled = False
        self._stopped_at = 0.0
        """The time at which the applier failed. Reset when the decision is saved."""
        self._promise: Promise | None = None
        """The current promise. It remains set after the decision, until the group is closed."""
        self._decision: Decision | None = None
        self._is_decision_saved = False
        self._next_append_at = 0.0
        if self._record.promise is not None:
            self._enforce_promise(self._record.promise)
        state.problems.watch(ProblemKind.STUCK_ENTRY, self._describe_stuck_entry)
        state.problems.watch(ProblemKind.LEFT_BEHIND, self._describe_left_behind)

    @property
    def passed_index(self) -> int:
        """The last entry that this node may have applied, in this run or an earlier run."""
        return max(self._previous_run_index, self._applier.gate.passed_index)

    def handlers(self) -> Handlers:
        return {StuckEntry: self.on_report, RejectEntry: self._handle_reject_entry}

    async def run(self) -> None:
        await self._state.ticker.run(self._tick)

    def has_work(self) -> bool:
        return self._reported_index > 0

    async def close(self) -> None:
        self._crash_counter.close()

    # -- Events --------------------------------------------------------------------------------

    def on_applier_fault(self, error: BaseException) -> None:
        """Report an applier failure to the other members.

        If the entry itself may have caused the failure, postpone handling the error until the
        other members have had time to respond.
        """
        self._error = error
        if self._promise is not None:
            return  # The applier was stopped deliberately to keep the promise.
        logger.debug("The applier of group %s failed.", self._state.name, exc_info=error)
        self._stopped_at = self._state.now()
        if self._is_first_attempt:
            message = f"The nodes are deciding whether to reject entry {self._stuck_index}."
            self._raft.proposals.close(RequestFailure(FailureReason.BUSY, message))
        else:
            self._handle_error()
        self._broadcast_report()
        self._promise_if_all_failed()

    def on_report(self, sender: str, report: StuckEntry) -> None:
        """Handle another member's report about a stuck entry."""
        until_ms = report.promised_until_ms
        if until_ms > self._state.cluster_time_ms():
            promise = Promise(
                report.index,
                until_ms,
                report.reason,
                lost=tuple(report.lost),
                restarted=tuple(report.restarted),
            )
            self._make_promise(promise)
        elif until_ms:
            # The sender's promise has expired. Ending it requires an entry with a later timestamp.
            self._append_if_leader(Barrier())
        if not report.is_response:
            self._state.transport.send(sender, self._build_report(report.index, is_response=True))
        if report.progress == StuckEntry.APPLIED and report.index == self._reported_index:
            self._state.applied_elsewhere_index = report.index
            self._handle_error()
        self._promise_if_all_failed()
        self._propose_decision()

    async def _handle_reject_entry(self, call: RejectEntry, caller: object) -> None:
        self.reject(call.reject)

    def reject(self, request: StuckEntry) -> None:
        """Start rejecting an entry at an operator's request."""
        self._state.ticker.wake()
        lost = self._member_ids_named(request.lost)
        restarted = self._member_ids_named(request.restarted)
        until_ms = self._state.cluster_time_ms() + PROMISE_DURATION_MS
        self._make_promise(
            Promise(request.index, until_ms, OPERATOR_REJECTION_REASON, lost, restarted)
        )

    def _member_ids_named(self, names: Container[str]) -> tuple[str, ...]:
        """Return the member ids that correspond to the given machine names."""
        return tuple(member for member in self._member_ids() if member_name(member) in names)

    def _tick(self) -> None:
        """Resend this node's report, and check for a decision or a timeout."""
        if not self._reported_index:
            return
        now = self._state.now()
        if now >= self._next_report_at:
            self._broadcast_report()
        if self._promise is not None:
            self._propose_decision()
            self._check_for_decision(self._promise)
        elif isinstance(self._error, CrashLoop) and now > self._stopped_at + CRASH_RETRY_DELAY_S:
            self._state.reopen()
        elif now > self._stopped_at + REPORT_AGE_S_MAX:
            self._handle_error()

    def status(self) -> Status:
        return {
            "stuck_entry": self._stuck_entry_status(),
            "rejected_entries": sorted(self._record.rejected),
        }

    def _stuck_entry_status(self) -> StuckEntryStatus | None:
        index = self._stuck_index
        if not index:
            return None
        current_index, command = self._applier.current or (0, None)
        reports = self._recent_reports(index)
        return {
            "index": index,
            "tables": table_names(command) if current_index == index else [],
            "error": str(self._error) if self._error and not self._promise else None,
            "restarted": [
                member_name(member) for member, report in reports.items() if report.has_restarted
            ],
            "members": {
                member_name(member): _progress_name(reports.get(member))
                for member in self._member_ids()
            },
        }

    def _describe_stuck_entry(self) -> str:
        index = self._stuck_index
        if not index:
            return ""
        reports = self._recent_reports(index).values()
        is_applied = any(report.progress == StuckEntry.APPLIED for report in reports)
        state = self._state
        # A full disk stops an ordinary entry as well, and rejecting that would not help.
        is_innocent = state.problems[ProblemKind.DISK_FULL] and not state.is_entry_too_large
        if is_applied or is_innocent or state.problems[ProblemKind.DAMAGED]:
            return ""
        return f"No member has applied entry {index} yet, and later writes are waiting for it."

    def _describe_left_behind(self) -> str:
        state = self._state
        is_behind = state.applied_elsewhere_index > state.applied_index
        return state.problems.blocking(Blocks.APPLYING) if is_behind else ""

    # -- Reports -------------------------------------------------------------------------------

    @property
    def has_failed(self) -> bool:
        """Whether the applier has stopped because of an error."""
        return self._error is not None

    @property
    def _applying_index(self) -> int:
        """The index of the entry that the applier is working on, or 0."""
        current = self._applier.current
        if not current:
            return 0
        index, _ = current
        return index

    @property
    def _stuck_index(self) -> int:
        """The index of the entry on which this node is stuck, or 0."""
        if self._promise is not None:
            return self._promise.index
        if self._error:
            return self._applier.state.applied_index + 1
        return self._database.long_entry.index

    @property
    def _reported_index(self) -> int:
        """The index of the entry that this node reports to the other members, or 0.

        This is the stuck entry or, if a full disk has stopped the node, the next entry to apply.
        """
        if index := self._stuck_index:
            return index
        if self._state.problems[ProblemKind.DISK_FULL]:
            return self._state.applied_index + 1
        return 0

    @property
    def _is_first_attempt(self) -> bool:
        """Whether the entry may have caused the failure, and no earlier run can have applied it."""
        error = self._error
        is_new_entry = self._applier.state.applied_index >= self._previous_run_index
        return error is not None and is_new_entry and may_be_caused_by_entry(error)

    def _member_ids(self) -> list[str]:
        """Return the id of every member that may have received the entry, including non-voters."""
        rows = self._state.roster.rows.values()
        members = {row.node_id for row in rows if row.role is not MemberRole.EXPECTED}
        members.update(member.id for member in self._state.core.status(monotonic_ms()).members)
        return sorted(members | {self._state.node_id})

    def _build_report(self, index: int, *, is_response: bool = False) -> StuckEntry:
        """Return this node's report about an entry, omitting any promise that is not durable."""
        applier = self._applier
        promise = self._promise
        report = StuckEntry(
            index=index, is_response=is_response, has_restarted=index <= self._previous_run_index
        )
        if index <= max(applier.state.applied_index, applier.gate.passed_index):
            report.progress = StuckEntry.APPLIED
        elif self._error and index == applier.state.applied_index + 1:
            report.progress = StuckEntry.FAILED
            report.is_first_attempt = self._is_first_attempt
        elif not self._error and index == self._applying_index:
            report.progress = StuckEntry.APPLYING
        if promise is not None and promise.index == index and promise == self._record.promise:
            report.promised_until_ms = promise.until_ms
            report.reason = promise.reason
            report.lost.extend(promise.lost)
            report.restarted.extend(promise.restarted)
        return report

    def _broadcast_report(self) -> None:
        self._next_report_at = self._state.now() + REPORT_INTERVAL_S
        self._state.send_to_all(self._build_report(self._reported_index))

    def _recent_reports(self, index: int) -> dict[str, StuckEntry]:
        """Return each member's recent report about an entry, including this node's own report."""
        recent = self._state.peers.recent(StuckEntry, REPORT_AGE_S_MAX)
        reports = {member: report for member, report in recent.items() if report.index == index}
        return reports | {self._state.node_id: self._build_report(index)}

    def _handle_error(self) -> None:
        if self._error is not None and self._promise is None and not self._is_error_handled:
            self._is_error_handled = True
            faults.on_applier_fault(self._state, self._error)

    # -- Promises ------------------------------------------------------------------------------

    def _promise_if_all_failed(self) -> None:
        if self._promise is not None or not self._is_first_attempt:
            return
        index = self._stuck_index
        reports = self._recent_reports(index)
        if all(
            member in reports and reports[member].is_first_attempt for member in self._member_ids()
        ):
            reason = f"{_ALL_NODES_FAILED_REASON} {self._error}"
            until_ms = self._state.cluster_time_ms() + PROMISE_DURATION_MS
            self._make_promise(Promise(index, until_ms, reason[:REASON_LENGTH_MAX]))

    def _make_promise(self, promise: Promise) -> None:
        """Make or extend a promise, unless this node may already have applied the entry."""
        if not self._is_new_or_extended(promise) or self._may_have_processed(promise):
            return
        if self._enforce_promise(promise):
            # If the promise cannot be saved, the node omits it from its reports and just waits for
            # the decision.
            with suppress(OSError):
                self._record.save_promise(promise)
            self._broadcast_report()
            self._propose_decision()

    def _is_new_or_extended(self, promise: Promise) -> bool:
        """Return whether the node can accept the promise as a new or extended promise."""
        current = self._promise
        if current is not None and (
            current.index != promise.index or current.until_ms >= promise.until_ms
        ):
            return False
        if self._state.stopping:
            return False
        return self._decision is None or not self._decision.is_made

    def _may_have_processed(self, promise: Promise) -> bool:
        """Return whether this node may already have applied or rejected the promised entry."""
        index = promise.index
        if index <= self._applier.state.applied_index or index in self._record.rejected:
            return True
        # An earlier run may have applied the entry. The operator can override this check by listing
        # the node as restarted.
        return index <= self._previous_run_index and self._state.node_id not in promise.restarted

    def _enforce_promise(self, promise: Promise) -> bool:
        """Prevent the applier from applying the promised entry. Return False if it is too late."""
        if not self._applier.gate.close(promise.index):
            return False
        self._promise = promise
        if self._decision is None:
            self._decision = Decision(self._state.opened.store, promise.index)
        return True

    def _propose_decision(self) -> None:
        """On the leader, append the entry that ends the promise.

        The entry is a `Reject` if all members have promised, or a barrier if the promise has
        expired. Until then, nothing is appended.
        """
        promise = self._record.promise
        if promise is None:
            return
        reports = self._recent_reports(promise.index)
        until_ms = min(
            reports[member].promised_until_ms if member in reports else 0
            for member in self._member_ids()
            if member not in promise.lost or member == self._state.node_id
        )
        if until_ms > self._state.cluster_time_ms():
            self._append_if_leader(Reject(promise.index, promise.reason, promise.lost), until_ms)
        elif promise.until_ms < self._state.cluster_time_ms():
            self._append_if_leader(Barrier())

    def _append_if_leader(self, body: Body, expires_at_ms: int = 0) -> None:
        """Append a command if this node is the leader, at most once per `REPORT_INTERVAL_S`.

        The command goes directly to the core because a stuck node rejects ordinary proposals.
        """
        state = self._state
        if (
            state.role is Role.LEADER
            and not self._raft.loop.stopped
            and state.now() >= self._next_append_at
        ):
            self._next_append_at = state.now() + REPORT_INTERVAL_S
            with suppress(NotLeader, ProposalRefused):
                command = Command(proposal_ids.next(), expires_at_ms, body)
                state.core.propose(encode_command(command), monotonic_ms())
                self._raft.loop.schedule_step()

    def _check_for_decision(self, promise: Promise) -> None:
        """Reopen the group once the decision is committed and work on the entry has stopped."""
        state = self._state
        decision = self._decision
        assert decision is not None
        status = state.core.status(monotonic_ms())
        decision.read_next_batch(promise, min(status.commit_index, status.stable_index))
        if not decision.is_made:
            return
        if not self._is_decision_saved:
            try:
                self._record.end_promise(promise.index, decision.reason)
            except OSError:
                return  # The disk is probably full. Try again on the next tick.
            self._is_decision_saved = True
            self._stopped_at = state.now()
            _log_decision(state.name, promise.index, decision.reason)
        if self._database.runner.is_stopped or self._applying_index != promise.index:
            state.reopen()
        elif state.now() > self._stopped_at + INTERRUPT_TIMEOUT_S:
            state.process.fail(
                "The raftnode is exiting because the applier could not be interrupted while "
                f"applying entry {promise.index} of group {state.name}. Restart the raftnode."
            )
        else:
            self._applier.interrupt()


def _progress_name(report: StuckEntry | None) -> str:
    return "silent" if report is None else StuckEntry.Progress.Name(report.progress).lower()


def _log_decision(group: str, index: int, reason: str | None) -> None:
    if reason is None:
        logger.warning(
            "Group %s: Not all members agreed to reject entry %d, so the entry will be retried.",
            group,
            index,
        )
    else:
        logger.error("Group %s: All members agreed to reject entry %d. %s", group, index, reason)


class CrashLoop(EnvironmentFault):
    """Raised when the raftnode has crashed at the same entry several times in a row."""


class CrashCounter:
    """Counts crashes using a marker file that is removed when the group is closed normally.

    Only entries up to `last_index`, the end of the log when it was opened, are recorded. New
    entries therefore incur no overhead.

    A raftnode that crashes on every start cannot take part in `raftctl reject`. After several
    crashes at the same entry, the node therefore pauses before it tries the entry again.
    """

    def __init__(self, group_dir: Path, *, last_index: int) -> None:
        self._path = group_dir / layout.APPLYING
        self._last_index = last_index
        self._descriptor: int | None = None
        self._lock = threading.Lock()
        """Prevents `close` from closing the descriptor while the applier thread is writing."""
        self._crash_index = 0
        self._crash_count = 0
        with suppress(OSError, struct.error):
            self._crash_index, previous_crashes = _CRASH_RECORD.unpack(self._path.read_bytes())
            self._crash_count = previous_crashes + 1

    def on_entry(self, index: int) -> None:
        """Record the next entry to apply. Raise `CrashLoop` if it has caused too many crashes."""
        if index > self._last_index:
            return
        crashes = self._crash_count if index == self._crash_index else 0
        # Failing to write the record, for example on a full disk, must not stop the applier.
        with self._lock, suppress(OSError):
            if self._last_index:  # `close` sets this index to 0.
                if self._descriptor is None:
                    self._descriptor = unsynced.open_descriptor(self._path)
                os.pwrite(self._descriptor, _CRASH_RECORD.pack(index, crashes), 0)
        if crashes >= CRASHES_MAX:
            raise CrashLoop(
                f"The raftnode has crashed {crashes} times in a row while applying entry {index}, "
                "possibly because it ran out of memory. The entry will be retried in "
                f"{CRASH_RETRY_DELAY_S:.0f} seconds."
            )

    def close(self) -> None:
        """Remove the marker file so that this shutdown is not counted as a crash."""
        with self._lock, suppress(OSError):
            self._last_index = 0
            if self._descriptor is not None:
                os.close(self._descriptor)
                self._descriptor = None
            unsynced.remove(self._path)
