"""What a worker holds of the queues, and the transaction that keeps the table in step with it.

One transaction writes all that has happened since the last: acknowledgements, tasks that are to
begin, the lease, and the next messages to take. It ends by reading which rows are the holder's. So
an uncertain commit, a lost lease and a restore need no code of their own: the next transaction
finds what is true.

A thread of its own does this, so that a lease is renewed whatever the worker's threads are doing.
It never gives up, and so Celery never sees its broker fail.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import defaultdict, deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db import Error, connections, transaction

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.broker import notices, probation, queues
from raftdjango.celery.broker.leases import Leases
from raftdjango.celery.broker.probation import Probation
from raftdjango.events.poller import POLL_S
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.transaction import transaction_mode

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.celery.broker.gate import Gate
    from raftdjango.celery.models import Notice

logger = logging.getLogger("raftdjango.celery")

QUICK_POLL_S = 0.001
"""The pause after a transaction, when a task may be about to end. It grows to `POLL_S`."""
ERROR_PAUSE_S = 0.5
REVOKED_POLL_S = 10.0
"""The interval at which a worker looks for scheduled tasks that it knows to be revoked."""
HELD_MAX = 1000
REASON_MAX = 1000
"""An error may quote any amount of data, and a transaction that is too large would never commit."""
NOTICES_MAX = 10_000
"""While nothing can be written, older events and replies than this many are dropped."""

_forking = threading.RLock()
"""A child that is forked while another thread uses SQLite cannot open the database."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_forking.acquire, after_in_parent=_forking.release, after_in_child=_forking.release
    )


class End(Enum):
    """What becomes of a message that its worker is done with."""

    FINISHED = auto()
    RETURNED = auto()
    REJECTED = auto()
    DIED = auto()


@dataclass(eq=False)
class Held:
    """A message that was taken."""

    key: queues.Key
    queue: str
    deaths: int
    redelivered: bool
    payload: str
    probation: Probation | None = None
    state: int = queues.State.TAKEN
    """What the row is to say."""
    has_begun: bool = False
    """Whether the row has said that the task runs, so that the pool may have it."""
    is_lost: bool = False
    """Whether the row is no longer this holder's."""
    end: End | None = None
    reason: str = ""
    """The error that the task has ended with, if any."""
    was_refused: bool = False
    """Whether that error is Celery's `Reject`, which the task has raised itself."""


class Holder:
    """Takes messages for one channel. `step` is for one thread, the rest for any."""

    def __init__(
        self, using: str, wake: Callable[[], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.using, self._wake, self._clock = using, wake, clock
        self.name = f"{socket.gethostname()} (process {os.getpid()}, {os.urandom(4).hex()})"
        self.queues: list[str] = []
        self.limit = 0
        """How many unacknowledged messages the channel wants. 0 stands for `HELD_MAX`."""
        self.gate: Gate | None = None
        self.held: dict[queues.Key, Held] = {}
        self.arrived: deque[Held] = deque()
        """The messages that the channel has yet to deliver."""
        self.notices: deque[Notice] = deque(maxlen=NOTICES_MAX)
        self._leases = Leases(using, self.name, clock)
        self._revoked: list[queues.Key] = []
        """The scheduled messages that the next transaction takes, for Celery to discard them."""
        self._revoked_poll_at = 0.0
        self._written_at, self._turn = -POLL_S, 0
        self._is_unsure = self.is_closed = False
        self._hurry = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftdjango-broker", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def hurry(self) -> None:
        """Have the thread look at once for something to write."""
        self._hurry.set()

    def end(self, held: Held, end: End) -> None:
        """Say what is to become of a message. The first word counts."""
        held.end = held.end or end
        self.hurry()

    def note_decoded(self, held: Held) -> None:
        """Record that the worker has survived decoding a message."""
        if held.probation is Probation.DECODING:
            held.probation = Probation.PASSED
            self.hurry()

    def cancel(self, queue: str) -> None:
        """Stop taking from a queue. Its messages go back unless their tasks have begun."""
        self.queues = [name for name in self.queues if name != queue]
        self.hurry()

    def close(self) -> None:
        """Let the thread end when the last message has ended."""
        self.queues, self.is_closed = [], True
        self.hurry()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to end, and return whether it has."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def owes(self) -> bool:
        """Return whether an acknowledgement is still to be written."""
        return any(held.end is End.FINISHED for held in self.messages())

    def messages(self) -> list[Held]:
        """Return the messages that are held."""
        return list(self.held.copy().values())

    def _run(self) -> None:
        pause_s, has_warned = QUICK_POLL_S, False
        while not self.is_closed or self.held or self.notices or self._is_unsure:
            self._hurry.wait(pause_s)
            self._hurry.clear()
            try:
                with _forking:
                    has_written = self.step()
            except Exception as error:
                if not has_warned:
                    logger.warning(
                        "This worker cannot write to its broker, and waits until it can: %s",
                        error,
                        exc_info=not isinstance(error, Error),
                    )
                has_warned = True
                if isinstance(error, TransactionTooLarge):
                    self.notices.clear()  # A huge reply must not hold up the tasks for ever.
                with _forking:
                    connections[self.using].close()
                time.sleep(ERROR_PAUSE_S)
                continue
            if has_written and has_warned:
                has_warned = False
                logger.warning("This worker can write to its broker again.")
            pause_s = QUICK_POLL_S if has_written else min(1.5 * pause_s, POLL_S)
        with _forking:
            connections[self.using].close()

    def step(self) -> bool:
        """Write what is due, and return whether anything was."""
        if self.gate is not None:
            self.gate.choose()
            self._find_revoked(self.gate)
        for held in self.messages():
            if held.queue not in self.queues and held.state == queues.State.TAKEN:
                held.end = held.end or End.RETURNED
        if not self._is_due():
            return False
        self._is_unsure = True
        with transaction_mode("IMMEDIATE", self.using), transaction.atomic(self.using):
            replication_of(connections[self.using]).transaction.take_lock()
            if self.gate is not None:
                self.gate.choose()  # More tasks have ended during the wait for the lock.
            ended = self._write_ends()
            passed, to_decode = self._write_probations()
            states, new = self._write_holdings(ended)
            posted = list(self.notices.copy())[: notices.BATCH]
            if posted:
                notices.post(self.using, posted)
        self._is_unsure, self._written_at = False, self._clock()
        for _ in posted:
            self.notices.popleft()
        self._revoked = []
        self._learn(ended, states, new)
        self._advance_probations(passed, to_decode)
        self._wake()
        return True

    def _find_revoked(self, gate: Gate) -> None:
        """Look for delayed tasks that were sent after their revocation, such as a retry.

        `revoke()` could not delete them, and the workers may forget the revocation before they are
        due. So this worker takes them now, and Celery discards them, as it does with Redis.
        """
        if self._clock() >= self._revoked_poll_at:
            self._revoked_poll_at = self._clock() + REVOKED_POLL_S
            self._revoked = queues.scheduled_among(self.using, self.queues, gate.revoked_ids())

    def _is_due(self) -> bool:
        """Tasks begin at once. The rest waits a moment, to share a transaction with them."""
        if self._revoked or self._passed_probation() or probation.next_to_decode(self.messages()):
            return True
        unbegun = [held for held in self.messages() if not held.has_begun and not held.end]
        if self._is_unsure or any(held.state != queues.State.TAKEN for held in unbegun):
            return True
        if unbegun and self._clock() - self._written_at < POLL_S:
            return False
        return (
            self._leases.need_writing(is_holding=any(not held.is_lost for held in self.messages()))
            or bool(self.notices)
            or any(held.end for held in self.messages())
            or (self._room() > 0 and queues.has_work(self.using, self.queues))
        )

    def _room(self) -> int:
        if not self.queues:
            return 0
        return (self.limit or HELD_MAX) - sum(not held.end for held in self.messages())

    def _write_ends(self) -> list[Held]:
        ended = [held for held in self.messages() if held.end][:HELD_MAX]
        keys = defaultdict(list)
        for held in ended:
            died_decoding = held.probation is Probation.DECODING and held.end is End.DIED
            if held.probation is not None and not died_decoding:
                probation.withdraw_death(self.using, self.name, held)
            keys[held.end, "" if held.end is End.FINISHED else held.reason[:REASON_MAX]].append(
                held.key
            )
        for (end, reason), each in keys.items():
            if end is End.FINISHED:
                queues.finish(self.using, each)
                continue
            rows = queues.own(self.using, self.name, each)
            if end is End.RETURNED:
                queues.give_back(rows)
            elif end is End.DIED:
                queues.bury(rows, reason or "It exceeded its time limit")
            else:
                explanation = reason or "It does not know the task, or cannot read the message"
                queues.dead_letter(rows, f"The worker {self.name} rejected it: {explanation}.")
        return ended

    def _passed_probation(self) -> list[Held]:
        return [held for held in self.messages() if held.probation is Probation.PASSED]

    def _write_probations(self) -> tuple[list[Held], Held | None]:
        """Return the messages whose probation ends with this transaction, and the next to decode."""
        to_decode = probation.next_to_decode(self.messages())
        if to_decode is not None:
            probation.count_death(self.using, self.name, to_decode)
        passed = self._passed_probation()
        for held in passed:
            probation.withdraw_death(self.using, self.name, held)
        return passed, to_decode

    def _advance_probations(self, passed: list[Held], to_decode: Held | None) -> None:
        for held in passed:
            held.probation = None
        if to_decode is not None:
            to_decode.probation = Probation.DECODING
            self.arrived.append(to_decode)

    def _write_holdings(self, ended: list[Held]) -> tuple[dict[queues.Key, int], list[Held]]:
        """Begin and take messages. Return the states of the holder's rows, and the new messages."""
        kept = {held.key: held for held in set(self.messages()) - set(ended)}
        for state in (queues.State.RUNNING, queues.State.STARTING):
            if keys := [key for key, held in kept.items() if held.state == state]:
                queues.begin(self.using, self.name, keys, state)
        names, self._turn = self.queues, self._turn + 1
        if names and (room := self._room()) > 0:
            first = self._turn % len(names)
            queues.take(self.using, self.name, names[first:] + names[:first], room)
        if self._revoked:
            queues.take_early(self.using, self.name, self._revoked)
        mine = queues.held_by(self.using, self.name)
        states = {(pk, tag): state for pk, tag, state in mine.values_list("pk", "tag", "state")}
        new = []
        if unknown := states.keys() - kept.keys():
            rows = queues.own(self.using, self.name, unknown).order_by("-priority", "pk")
            columns = ("pk", "tag", "error", "queue", "deaths", "redelivered", "payload")
            for pk, tag, error, *fields in rows.values_list(*columns):
                held = Held((pk, tag), *fields)
                if error == queues.PREFETCHED_AT_DEATH and self.gate is not None:
                    held.probation = Probation.WAITING
                new.append(held)
        self._leases.write(is_holding=bool(states))
        return states, new

    def _learn(self, ended: list[Held], states: dict[queues.Key, int], new: list[Held]) -> None:
        """Take note of what the committed transaction has found."""
        for held in ended:
            del self.held[held.key]
        for held in self.messages():
            held.is_lost = held.key not in states
            if held.is_lost and not held.has_begun and not held.end:
                held.end = End.RETURNED
                del self.held[held.key]
            elif states.get(held.key) == held.state != queues.State.TAKEN:
                held.has_begun = True
        self.held.update((held.key, held) for held in new)
        self.arrived.extend(held for held in new if held.probation is None)
