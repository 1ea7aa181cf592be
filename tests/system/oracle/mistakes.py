"""Mistakes that a worker can be told to make, to show that the oracle notices them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest import mock

from raftdjango.backends.sqlite3 import history, proposer
from raftdjango.entries import WriteSet


def no_reads() -> None:
    """A write-set does not say which state it was made on."""
    encode = proposer.encode_command

    def without_reads(command: Any, **options: Any) -> bytes:
        if isinstance(command.body, WriteSet):
            command = replace(command, body=replace(command.body, reads=None))
        return encode(command, **options)

    mock.patch.object(proposer, "encode_command", without_reads).start()


def careless_replay() -> None:
    """A replay does not compare its answers with those that the program got."""
    mock.patch.object(history.StatementResult, "matches", lambda self, now: True).start()


MISTAKES = {"no-reads": no_reads, "careless-replay": careless_replay}
