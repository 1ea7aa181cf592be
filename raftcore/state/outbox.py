"""Outgoing messages, each of which must wait until the state that it reports is durable."""

from __future__ import annotations

from raftcore.effects import Send
from raftcore.messages import AppendEntriesResponse, Message
from raftcore.state.writes import Writes
from raftcore.types import NodeId


class Outbox:
    """Collects messages until the driver takes them."""

    __slots__ = ("_acknowledgement", "_waiting")

    def __init__(self) -> None:
        self._waiting: list[tuple[NodeId, Message, bool]] = []
        self._acknowledgement: tuple[NodeId, AppendEntriesResponse] | None = None

    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message. It waits until the term and vote are durable, since every message
        reports the term.
        """
        self._waiting.append((to, message, False))

    def acknowledge(self, to: NodeId, message: AppendEntriesResponse) -> None:
        """Queue a follower's acknowledgement, which waits until its entries are durable as well.

        Consecutive acknowledgements in one session are merged. Only the highest index is sent,
        since it implies the others.
        """
        if self._acknowledgement is not None:
            earlier_to, earlier = self._acknowledgement
            if (earlier_to, earlier.term, earlier.session) != (to, message.term, message.session):
                self._waiting.append((earlier_to, earlier, True))
            elif message.match_index < earlier.match_index:
                return
        self._acknowledgement = (to, message)

    def take(self, writes: Writes) -> list[Send]:
        """Return the queued messages as `Send` effects, and clear the queue.

        Call this after the writes that the messages depend on have received their tickets.
        """
        if self._acknowledgement is not None:
            self._waiting.append((*self._acknowledgement, True))
            self._acknowledgement = None
        if not self._waiting:
            return []
        after_state, after_all = writes.after_state, writes.after_all
        sends = [
            Send(to, message, after_all if acknowledges_entries else after_state)
            for to, message, acknowledges_entries in self._waiting
        ]
        self._waiting = []
        return sends
