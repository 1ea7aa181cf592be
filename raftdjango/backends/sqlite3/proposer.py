"""Sends a connection's commands to the log through its raftnode, and waits for their verdicts."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.consistent_reads import note_fresh
from raftdjango.client import proposal_ids
from raftdjango.client.own_writes import proposing, record_commit, record_write
from raftdjango.conf import get_settings
from raftdjango.entries import ApplyResultKind, Command, WriteSet, encode_command
from raftdjango.exceptions import TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.client import NodeClient, Outcome
    from raftdjango.entries import ApplyResult, Body

LEVEL_WAIT_S, LEVEL_POLL_S = 3.0, 0.25
"""A new cluster learns within the first time which format level all its nodes support."""


class Proposer:
    """Proposes the commands of one connection. It outlasts reconnections."""

    def __init__(self, django: DjangoState, new_client: Callable[[], NodeClient]) -> None:
        self._django = django
        self._new_client = new_client
        self._client: NodeClient | None = None
        self.last_index = 0
        """The log index of the last write-set that this connection has proposed."""
        self.commits = 0
        """How many write-sets of this connection have been applied."""
        self.fence = b""
        """The holder of the migration lock while this connection migrates. Write-sets name it."""
        self.is_proposing = False
        """Whether the connection is waiting for a verdict. Any thread may read this."""

    @property
    def client(self) -> NodeClient:
        """The raftnode's client. It is made late, since a process that only reads needs none."""
        if self._client is None:
            self._client = self._new_client()
        return self._client

    def disconnect(self) -> None:
        """Close the client's connection to the raftnode. The next call opens one again."""
        if self._client is not None:
            self._client.close()

    def forget_client(self) -> None:
        """Drop the client without closing it, so that the next call makes another."""
        self._client = None

    def propose(
        self,
        body: Body,
        proposal_id: bytes = b"",
        *,
        fail_if_locked: bool = False,
        timeout_s: float | None = None,
    ) -> Outcome:
        """Propose a command, and wait until this machine has applied it.

        With `fail_if_locked` this raises `LockedOut` if another transaction's lock is in the way.
        Without `timeout_s` it waits for as long as the local applier works towards the entry.
        """
        proposal_id = proposal_id or proposal_ids.next()
        command = self.encode(body, proposal_id)
        asked_at = time.monotonic()
        with proposing(proposal_id):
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
            if is_applied := outcome.apply_result.kind is ApplyResultKind.APPLIED:
                record_commit()
        if isinstance(body, WriteSet):
            self.note_write_set(outcome.log_index, asked_at, is_applied=is_applied)
        return outcome

    def propose_aside(self, body: Body, timeout_s: float, *, token: bytes = b"") -> ApplyResult:
        """Propose a command that only prepares a commit, and so is no write of the request.

        With the `token` of the write lock's holder, it passes that lock and leaves it in place.
        """
        client, proposal_id = self.client, token + proposal_ids.next()
        command = Command(proposal_id, client.cluster_time_ms() + int(timeout_s * 2000), body)
        return client.propose(
            proposal_id, encode_command(command), timeout_s=timeout_s
        ).apply_result

    def note_write_set(self, index: int, asked_at: float, *, is_applied: bool) -> None:
        """Record that this machine has passed the entry of a write-set proposed at `asked_at`."""
        self.last_index = index
        note_fresh(self._django.path, asked_at, index)
        record_write(self._django.alias, index)
        self.commits += is_applied

    def encode(self, body: Body, proposal_id: bytes) -> bytes:
        """Return the command as the log stores it, or raise `TransactionTooLarge`."""
        client = self.client
        if isinstance(body, WriteSet) and self.fence:
            body = replace(body, fence=self.fence)
        expires_at_ms = client.cluster_time_ms() + int(get_settings().commit_timeout_s * 2000)
        command = encode_command(
            Command(proposal_id, expires_at_ms, body), format_version=client.format_version()
        )
        if len(command) > client.transaction_bytes_max:
            raise TransactionTooLarge(
                f"The transaction comes to {len(command):,} bytes and "
                f"RAFTDJANGO['TRANSACTION_BYTES_MAX'] is {client.transaction_bytes_max:,}. "
                "Nothing was written. Split it into several."
            )
        return command

    def refresh(self, timeout_s: float) -> int:
        """Wait until this machine has applied all that is committed now, and return that index."""
        asked_at = time.monotonic()
        index = self.client.refresh(timeout_s=timeout_s)
        note_fresh(self._django.path, asked_at, index)
        return index

    def await_level(self, format_version: int) -> None:
        """Give a cluster that has just been bootstrapped a moment to reach this format level."""
        deadline = time.monotonic() + LEVEL_WAIT_S
        while self.client.format_version() < format_version and time.monotonic() < deadline:
            time.sleep(LEVEL_POLL_S)
            self.refresh(get_settings().commit_timeout_s)
