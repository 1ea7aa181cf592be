"""Bugs that can be injected into an application process to show that the oracle detects them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest import mock

from raftdjango.backends.sqlite3 import history, keys, proposer
from raftdjango.formats.entries import WriteSet


def no_reads() -> None:
    """Omit the record of the state that each write-set is based on."""
    encode = proposer.encode_command

    def without_reads(command: Any, **options: Any) -> bytes:
        if isinstance(command.body, WriteSet):
            command = replace(command, body=replace(command.body, reads=None))
        return encode(command, **options)

    mock.patch.object(proposer, "encode_command", without_reads).start()


def careless_replay() -> None:
    """Skip the comparison of replayed results with the original results."""
    mock.patch.object(history.StatementResult, "matches", lambda self, now: True).start()


def no_leases() -> None:
    """Treat a yielding transaction's keys as reserved without leasing them."""

    def pretend(tracker: keys.KeyTracker, *arguments: Any, **options: Any) -> bool:
        tracker._first_unreserved_key.clear()
        return True

    mock.patch.object(keys.KeyTracker, "reserve", pretend).start()


MISTAKES = {"no-reads": no_reads, "careless-replay": careless_replay, "no-leases": no_leases}
