"""Has all members reject an entry on which their appliers are stuck.

A write returns as soon as one node has applied it, so a majority is not enough: every member must
agree.

1. A node that has failed at an entry, or has long been applying it, tells the others. They answer
   how far they are with it.
2. If all have failed, or if an operator asks, a node promises not to apply the entry until some
   cluster time. It writes the promise to disk and tells the others. Each that has not applied the
   entry makes the same promise.
3. When the leader has the promises of all members, it appends a `Reject` that expires with them.
4. Each node reads the log ahead of its applier. A `Reject` ends the promise, and so does any entry
   with a later time. So all nodes come to the same decision.
5. The node reopens the group. The new applier gives the entry an error as its verdict, or tries the
   entry again.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftcore import NotLeader, ProposalRefused
from raftcore.types import Role
from raftdjango.applier import Gate
from raftdjango.applier.errors import may_be_caused_by_entry
from raftdjango.client import proposal_ids
from raftdjango.entries import Barrier, Command, MemberRole, Reject, encode_command, member_name
from raftdjango.node.context import Part
from raftdjango.node.database.long_entry import tables_of
from raftdjango.node.link.calls import RejectEntry
from raftdjango.node.problems import Blocks, Kind
from raftdjango.node.raft import faults
from raftdjango.node.raft.loop import monotonic_ms
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason
from raftdjango.node.raft.stuck.crashes import PAUSE_S, CrashCounter, KeepsDying
from raftdjango.node.raft.stuck.decision import Decision
from raftdjango.node.raft.stuck.record import Promise
from raftdjango.node.tasks import run_periodically
from raftdjango.wire.peer_pb2 import StuckEntry

if TYPE_CHECKING:
    from raftdjango.entries import Body
    from raftdjango.node.context import Handlers
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.wire.status import Status, StuckEntryStatus

logger = logging.getLogger("raftdjango.node")

TICK_S = 0.2
REPORT_S = 1.0
"""How often a stuck node reports to the others."""
REPORT_VALID_S = 5.0
"""How long a report counts. A node that has failed waits as long for the others to fail, too."""
PROMISE_MS = 10_000
INTERRUPT_S = 30.0
"""If the applier ignores interruptions for this long, the raftnode ends."""
REASON_LENGTH_MAX = 1000
BY_OPERATOR = "Nothing was written: all nodes were stuck on this write, so an operator rejected it."


class Rejection(Part):
    """One node's part in rejecting entries."""

    def __init__(
        self,
        state: GroupState,
        raft: Replication,
        database: LocalDatabase,
        passed_index: int | None,
    ) -> None:
        """`passed_index` is that of the opening before, if this process has had one."""
        opened = state.opened
        self._state, self._raft, self._database = state, raft, database
        self._applier, self._record = database.applier, opened.rejections
        self._crashes = CrashCounter(state.directory, last_index=opened.store.last_index)
        self._applier.gate = Gate(self._record.rejected, self._crashes.on_entry)
        self._old_index = opened.store.last_index if passed_index is None else passed_index
        """An earlier run may have applied the entries up to this one, and lost them in a crash."""
        self._report_at = 0.0
        self._error: BaseException | None = None
        """The error that has stopped the applier."""
        self._is_error_handled = False
        self._stopped_at = 0.0
        """When the applier failed, or else when the decision was saved."""
        self._promise: Promise | None = None
        """The promise of this run. It stays here after the decision, until the group is closed."""
        self._decision: Decision | None = None
        self._is_decision_saved = False
        self._append_at = 0.0
        if self._record.promise is not None:
            self._keep(self._record.promise)
        state.problems.watch(Kind.STUCK_ENTRY, self._describe_stuck_entry)
        state.problems.watch(Kind.LEFT_BEHIND, self._describe_left_behind)

    @property
    def passed_index(self) -> int:
        """The last entry that this node may have applied, now or in an earlier run."""
        return max(self._old_index, self._applier.gate.passed_index)

    def handlers(self) -> Handlers:
        return {StuckEntry: self.on_report, RejectEntry: self._on_request}

    async def run(self) -> None:
        await run_periodically(TICK_S, self._tick)

    async def close(self) -> None:
        self._crashes.close()

    # -- events --------------------------------------------------------------------------------

    def on_applier_fault(self, error: BaseException) -> None:
        """Tell the others that the applier has failed, and wait a moment for their answers."""
        self._error = error
        if self._promise is not None:
            return  # The promise has stopped it.
        logger.debug("The applier of group %s failed", self._state.name, exc_info=error)
        self._stopped_at = self._state.now()
        if self._is_first_attempt:
            reason = f"the nodes are deciding about entry {self._stuck_index}"
            self._raft.proposals.close(NodeRefusal(Reason.BUSY, reason))
        else:
            self._handle_error()
        self._report()
        self._promise_if_all_failed()

    def on_report(self, sender: str, report: StuckEntry) -> None:
        """Act on another member's report."""
        if (until_ms := report.promised_until_ms) > self._state.cluster_time_ms():
            members = tuple(report.lost), tuple(report.restarted)
            self._make(Promise(report.index, until_ms, report.reason, *members))
        elif until_ms:
            self._append(Barrier())  # Only an entry with a later time releases the sender.
        if not report.is_response:
            self._state.transport.send(sender, self._own_report(report.index, is_response=True))
        if report.progress == StuckEntry.APPLIED and report.index == self._reported_index:
            self._state.applied_elsewhere = report.index
            self._handle_error()
        self._promise_if_all_failed()
        self._lead()

    async def _on_request(self, call: RejectEntry, caller: object) -> None:
        self.reject(call.reject)

    def reject(self, request: StuckEntry) -> None:
        """Begin to reject an entry for an operator, who names members by their machines."""
        lost, restarted = (
            tuple(each for each in self._members() if member_name(each) in names)
            for names in (request.lost, request.restarted)
        )
        until_ms = self._state.cluster_time_ms() + PROMISE_MS
        self._make(Promise(request.index, until_ms, BY_OPERATOR, lost, restarted))

    def _tick(self) -> None:
        """Repeat reports, and follow the log while there is a promise."""
        if not self._reported_index:
            return
        now = self._state.now()
        if now >= self._report_at:
            self._report()
        if self._promise is not None:
            self._lead()
            self._await_decision(self._promise)
        elif isinstance(self._error, KeepsDying) and now > self._stopped_at + PAUSE_S:
            self._state.reopen()
        elif now > self._stopped_at + REPORT_VALID_S:
            self._handle_error()

    def status(self) -> Status:
        return {
            "stuck_entry": self._stuck_entry(),
            "rejected_entries": sorted(self._record.rejected),
        }

    def _stuck_entry(self) -> StuckEntryStatus | None:
        if not (index := self._stuck_index):
            return None
        current, command = self._applier.current or (0, None)
        reports = self._recent_reports(index)
        return {
            "index": index,
            "tables": tables_of(command) if current == index else [],
            "error": str(self._error) if self._error and not self._promise else None,
            "restarted": [member_name(each) for each in reports if reports[each].has_restarted],
            "members": {
                member_name(member): _progress_name(reports.get(member))
                for member in self._members()
            },
        }

    def _describe_stuck_entry(self) -> str:
        index = self._stuck_index
        reports = self._recent_reports(index).values() if index else ()
        is_passed = any(each.progress == StuckEntry.APPLIED for each in reports)
        if not index or is_passed or self._state.problems[Kind.DAMAGED]:
            return ""
        return f"No member has applied entry {index} yet, and later writes wait for it."

    def _describe_left_behind(self) -> str:
        state = self._state
        is_behind = state.applied_elsewhere > state.applied_index
        return state.problems.blocking(Blocks.APPLYING) if is_behind else ""

    # -- reports -------------------------------------------------------------------------------

    @property
    def has_failed(self) -> bool:
        """Whether the applier has stopped."""
        return self._error is not None

    @property
    def _stuck_index(self) -> int:
        """The entry on which this node is stuck, or 0."""
        if self._promise is not None:
            return self._promise.index
        return (
            self._applier.state.applied_index + 1
            if self._error
            else self._database.long_entry.index
        )

    @property
    def _reported_index(self) -> int:
        """The entry about which this node asks the others, or 0. A full log stops it, too."""
        state = self._state
        return self._stuck_index or (
            state.applied_index + 1 if state.problems[Kind.DISK_FULL] else 0
        )

    @property
    def _is_first_attempt(self) -> bool:
        """Whether the entry itself has stopped the applier, and no earlier run has applied it."""
        error = self._error
        is_new = self._applier.state.applied_index >= self._old_index
        return error is not None and is_new and may_be_caused_by_entry(error)

    def _members(self) -> list[str]:
        """Return every machine that may have received the entry, whether it votes or not."""
        rows = self._state.roster.rows.values()
        members = {row.node_id for row in rows if row.role is not MemberRole.EXPECTED}
        members.update(each.id for each in self._state.core.status(monotonic_ms()).members)
        return sorted(members | {self._state.node_id})

    def _own_report(self, index: int, *, is_response: bool = False) -> StuckEntry:
        applier, promise = self._applier, self._promise
        report = StuckEntry(
            index=index, is_response=is_response, has_restarted=index <= self._old_index
        )
        if index <= max(applier.state.applied_index, applier.gate.passed_index):
            report.progress = StuckEntry.APPLIED
        elif self._error and index == applier.state.applied_index + 1:
            report.progress, report.is_first_attempt = StuckEntry.FAILED, self._is_first_attempt
        elif not self._error and index == (applier.current or (0,))[0]:
            report.progress = StuckEntry.APPLYING
        if promise is not None and promise.index == index and promise == self._record.promise:
            report.promised_until_ms, report.reason = promise.until_ms, promise.reason
            report.lost.extend(promise.lost)
            report.restarted.extend(promise.restarted)
        return report

    def _report(self) -> None:
        self._report_at = self._state.now() + REPORT_S
        self._state.send_to_all(self._own_report(self._reported_index))

    def _recent_reports(self, index: int) -> dict[str, StuckEntry]:
        """Return the recent reports about an entry by member, including this node's own."""
        recent = self._state.peers.recent(StuckEntry, REPORT_VALID_S)
        reports = {member: report for member, report in recent.items() if report.index == index}
        return reports | {self._state.node_id: self._own_report(index)}

    def _handle_error(self) -> None:
        if self._error is not None and self._promise is None and not self._is_error_handled:
            self._is_error_handled = True
            faults.on_applier_fault(self._state, self._error)

    # -- the promise ---------------------------------------------------------------------------

    def _promise_if_all_failed(self) -> None:
        if self._promise is not None or not self._is_first_attempt:
            return
        index = self._stuck_index
        reports = self._recent_reports(index)
        if all(
            member in reports and reports[member].is_first_attempt for member in self._members()
        ):
            reason = f"Nothing was written, because no node could apply this write. {self._error}"
            until_ms = self._state.cluster_time_ms() + PROMISE_MS
            self._make(Promise(index, until_ms, reason[:REASON_LENGTH_MAX]))

    def _make(self, promise: Promise) -> None:
        """Make or prolong a promise, unless this node has or may have applied the entry."""
        old, index = self._promise, promise.index
        if old is not None and (old.index != index or old.until_ms >= promise.until_ms):
            return
        if self._state.stopping or (self._decision is not None and self._decision.is_made):
            return
        if index <= self._applier.state.applied_index or index in self._record.rejected:
            return
        if index <= self._old_index and self._state.node_id not in promise.restarted:
            return
        if self._keep(promise):
            # Without a durable promise the node reports none, and just waits for the decision.
            with suppress(OSError):
                self._record.save_promise(promise)
            self._report()
            self._lead()

    def _keep(self, promise: Promise) -> bool:
        """Keep the applier from the promised entry. Return False if it is too late for that."""
        if not self._applier.gate.close(promise.index):
            return False
        self._promise = promise
        self._decision = self._decision or Decision(self._state.opened.store, promise.index)
        return True

    def _lead(self) -> None:
        """As the leader, append the entry that ends the promise, once that is due."""
        promise = self._record.promise
        if promise is None:
            return
        reports = self._recent_reports(promise.index)
        until_ms = min(
            reports[member].promised_until_ms if member in reports else 0
            for member in self._members()
            if member not in promise.lost or member == self._state.node_id
        )
        if until_ms > self._state.cluster_time_ms():
            self._append(Reject(promise.index, promise.reason, promise.lost), until_ms)
        elif promise.until_ms < self._state.cluster_time_ms():
            self._append(Barrier())

    def _append(self, body: Body, expires_at_ms: int = 0) -> None:
        """Append a command if this node leads. A stuck node takes no ordinary proposals."""
        state = self._state
        if (
            state.role is Role.LEADER
            and not self._raft.loop.stopped
            and state.now() >= self._append_at
        ):
            self._append_at = state.now() + REPORT_S
            with suppress(NotLeader, ProposalRefused):
                command = Command(proposal_ids.next(), expires_at_ms, body)
                state.core.propose(encode_command(command), monotonic_ms())
                self._raft.loop.touch()

    def _await_decision(self, promise: Promise) -> None:
        """Reopen the group once the log has the decision and the applier has left the entry."""
        state, decision = self._state, self._decision
        assert decision is not None
        status = state.core.status(monotonic_ms())
        decision.read_on(promise, min(status.commit_index, status.stable_index))
        if not decision.is_made:
            return
        if not self._is_decision_saved:
            try:
                self._record.end_promise(promise.index, decision.reason)
            except OSError:
                return  # The disk is full, so the next tick tries again.
            self._is_decision_saved, self._stopped_at = True, state.now()
            _log_decision(state.name, promise.index, decision.reason)
        if self._database.runner.has_ended or (self._applier.current or (0,))[0] != promise.index:
            self._state.reopen()
        elif state.now() > self._stopped_at + INTERRUPT_S:
            state.process.fail(
                f"Group {state.name} cannot interrupt its work on entry {promise.index}, so the "
                "raftnode ends. Start it again."
            )
        else:
            self._applier.interrupt()


def _progress_name(report: StuckEntry | None) -> str:
    return "silent" if report is None else StuckEntry.Progress.Name(report.progress).lower()


def _log_decision(group: str, index: int, reason: str | None) -> None:
    if reason is None:
        logger.warning(
            "Group %s: not all members agreed to reject entry %d, so it is tried again",
            group,
            index,
        )
    else:
        logger.error("Group %s: all members reject entry %d. %s", group, index, reason)
