"""Proposes a connection's commands through the local raftnode, and waits for the outcomes."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import LockedOut, origins, proposal_ids, retirement, waits
from raftdjango.backends.node_client.migration_wait import wait_for_members
from raftdjango.backends.node_client.own_writes import (
    proposing,
    record_commit,
    record_write,
    recording,
)
from raftdjango.backends.sqlite3 import fences
from raftdjango.backends.sqlite3.capture.packing import check_memory, translating_memory_errors
from raftdjango.backends.sqlite3.consistent_reads import record_sync_point
from raftdjango.conf import get_settings
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.entries import ApplyResultKind, Command, Reads, WriteSet, encode_command
from raftdjango.utils.transaction_memory import SENDING_COPIES, UNCHECKED_BYTES, bytes_needed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.node_client import NodeClient, Outcome
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.formats.entries import ApplyResult, Body, KeyLease
    from raftdjango.formats.entries.origins import Assigned

FORMAT_VERSION_TIMEOUT_S = 3.0
"""Time that a new cluster may need to determine which format version all its nodes support."""
FORMAT_VERSION_POLL_INTERVAL_S = 0.25


def _expiry_time_ms(client: NodeClient, timeout_s: float) -> int:
    """Return the expiry time for a new command: the cluster time plus twice the timeout."""
    return client.cluster_time_ms() + int(2 * 1000 * timeout_s)


class Proposer:
    """Proposes the commands of one connection. This object survives reconnections."""

    def __init__(self, django: DjangoState, new_client: Callable[[], NodeClient]) -> None:
        self._django = django
        self._new_client = new_client
        self._client: NodeClient | None = None
        self.last_index = 0
        """The log index of the last write-set that this connection proposed."""
        self.commit_count = 0
        """The number of write-sets from this connection that were applied successfully."""
        self.fence = b""
        """The fencing token of the migration lock, added to each write-set during a migration."""
        self.is_proposing = False
        """Whether the connection is waiting for an apply result. Any thread may read this flag."""

    @property
    def client(self) -> NodeClient:
        """The raftnode client. It is created lazily, since read-only processes do not need it."""
        if self._client is None:
            self._client = self._new_client()
        return self._client

    def disconnect(self) -> None:
        """Disconnect from the raftnode. The client reconnects on its next request."""
        if self._client is not None:
            self._client.close()

    def forget_client(self) -> None:
        """Discard the client without closing it. A new client is created on the next request."""
        self._client = None

    def propose(
        self,
        body: Body,
        proposal_id: bytes = b"",
        *,
        fail_if_locked: bool = False,
        timeout_s: float | None = None,
        assigned: Assigned = (),
    ) -> Outcome:
        """Propose a command, and wait until this machine has applied it.

        If `fail_if_locked` is set, raise `LockedOut` when another transaction's lock blocks the
        command. If `timeout_s` is None, keep waiting as long as the local applier makes progress.
        """
        if isinstance(body, WriteSet) and (release := retirement.current_release()):
            # A retirement that this check misses is newer than the write-set, and so voids it.
            self._django.wrapper.ensure_connection()
            retirement.check_can_write(release, self._django.wrapper.connection.rows)
        send = partial(
            self._send,
            proposal_id=proposal_id,
            fail_if_locked=fail_if_locked,
            timeout_s=timeout_s,
            assigned=assigned,
        )
        if isinstance(body, WriteSet) and fences.active():
            return self._send_fenced(body, send, may_queue=fail_if_locked and not proposal_id)
        return send(body)

    def _send_fenced(
        self, write_set: WriteSet, send: Callable[[Body], Outcome], *, may_queue: bool
    ) -> Outcome:
        """Propose a write-set from the block of a named lock. See `fences.py`.

        `may_queue` means that the caller handles `LockedOut` by acquiring the write lock.
        """
        self._django.wrapper.ensure_connection()
        held_index = fences.check(self._django.wrapper)
        is_conditional = False
        if held_index is not None and write_set.reads is None:
            write_set = replace(write_set, reads=Reads(held_index, (fences.SLOTS_TABLE,), ()))
            is_conditional = True
        with recording() as writes:
            try:
                outcome = send(write_set)
            finally:
                if writes.may_have_written:
                    fences.record_commit()
        # Any other lock's slot may have changed. Under the write lock, that cannot happen again.
        if is_conditional and may_queue and outcome.apply_result.kind is ApplyResultKind.CONFLICT:
            raise LockedOut
        return outcome

    def _send(
        self,
        body: Body,
        *,
        proposal_id: bytes,
        fail_if_locked: bool,
        timeout_s: float | None,
        assigned: Assigned,
    ) -> Outcome:
        proposal_id = proposal_id or proposal_ids.next()
        command = self.encode(body, proposal_id, assigned)
        if len(command) > UNCHECKED_BYTES:
            check_memory(bytes_needed(len(command), SENDING_COPIES))
        requested_at = time.monotonic()
        with waits.waiting(self._django.alias), proposing(proposal_id):
            self.is_proposing = True
            try:
                outcome = self.client.propose(
                    proposal_id,
                    command,
                    timeout_s=timeout_s or get_settings().commit_timeout_s,
                    fail_if_locked=fail_if_locked,
                    wait_while_applying=timeout_s is None,
                )
            finally:
                self.is_proposing = False
            is_applied = outcome.apply_result.kind is ApplyResultKind.APPLIED
            if is_applied:
                record_commit()
        if isinstance(body, WriteSet):
            self.record_write_set(outcome.log_index, requested_at, is_applied=is_applied)
            if self.fence:
                self._wait_for_members(requested_at)
        return outcome

    def _wait_for_members(self, proposed_at: float) -> None:
        self.is_proposing = True
        try:
            wait_for_members(self.client, proposed_at)
        finally:
            self.is_proposing = False

    def propose_leases(
        self, leases: Iterable[KeyLease], token: bytes, timeout_s: float, *, is_yielding: bool
    ) -> dict[str, int]:
        """Propose the lock holder's leases, and return the first key of each granted lease.

        The result is keyed by table. If `is_yielding` is set, the write lock may be released.
        """
        client = self.client
        expires_at_ms = _expiry_time_ms(client, timeout_s)
        # The prefix lets a lease proceed while the transaction holds the write lock.
        lease_by_id = {token + proposal_ids.next(): lease for lease in leases}
        commands = {
            lease_id: encode_command(Command(lease_id, expires_at_ms, lease))
            for lease_id, lease in lease_by_id.items()
        }
        with waits.waiting(self._django.alias):
            results = client.propose_leases(
                commands, timeout_s=timeout_s, releasing=token if is_yielding else b""
            )
        return {
            lease_by_id[lease_id].table: result.first_key
            for lease_id, result in results.items()
            if result.kind is ApplyResultKind.APPLIED
        }

    def propose_auxiliary(self, body: Body, timeout_s: float) -> ApplyResult:
        """Propose a command that only prepares a commit and does not count as a write."""
        client = self.client
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, _expiry_time_ms(client, timeout_s), body)
        outcome = client.propose(proposal_id, encode_command(command), timeout_s=timeout_s)
        return outcome.apply_result

    def record_write_set(self, index: int, requested_at: float, *, is_applied: bool) -> None:
        """Record that this machine has processed a write-set proposed at `requested_at`."""
        self.last_index = index
        record_sync_point(self._django.path, requested_at, index)
        record_write(self._django.alias, index)
        if is_applied:
            self.commit_count += 1

    def encode(self, body: Body, proposal_id: bytes, assigned: Assigned = ()) -> bytes:
        """Encode a command for the log. Raise `TransactionTooLarge` if it exceeds the limit."""
        client = self.client
        if isinstance(body, WriteSet) and self.fence:
            body = replace(body, fence=self.fence)
        expires_at_ms = _expiry_time_ms(client, get_settings().commit_timeout_s)
        origin = origins.current().describe(assigned) if isinstance(body, WriteSet) else None
        with translating_memory_errors():
            command = encode_command(
                Command(proposal_id, expires_at_ms, body),
                format_version=client.format_version(),
                origin=origin,
            )
        if len(command) > client.transaction_bytes_max:
            raise TransactionTooLarge(
                f"The transaction ({len(command):,} bytes) exceeds "
                f"RAFTDJANGO['TRANSACTION_BYTES_MAX'] ({client.transaction_bytes_max:,} bytes). "
                "Nothing was written. Split the work into smaller transactions."
            )
        return command

    def refresh(
        self, timeout_s: float, *, may_skip_migration: bool = False, retry: bool = True
    ) -> int:
        """Wait until this machine has applied all commits so far. See `NodeClient.refresh`."""
        path = self._django.path
        requested_at = time.monotonic()
        index = self.client.refresh(
            timeout_s=timeout_s, may_skip_migration=may_skip_migration, retry=retry
        )
        record_sync_point(path, requested_at, index, may_skip_migration=may_skip_migration)
        return index

    def wait_for_format_version(self, format_version: int) -> None:
        """Wait briefly for a newly bootstrapped cluster to reach the given format version."""
        deadline = time.monotonic() + FORMAT_VERSION_TIMEOUT_S
        while self.client.format_version() < format_version and time.monotonic() < deadline:
            time.sleep(FORMAT_VERSION_POLL_INTERVAL_S)
            self.refresh(get_settings().commit_timeout_s)
