"""What a raftnode does for workers of releases without the write lock, until they are restarted.

These workers take automatic keys from ranges that the node leases for them.  They also keep SQLite's own write
lock until they read in a shared file that the applier waits for it.  A later release deletes this module.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.client import proposal_ids
from raftdjango.entries import Command, KeyLease, VerdictKind, encode_command
from raftdjango.entries.chosen_keys import with_remedy
from raftdjango.node.proposals.pending import NodeRefusal, Reason

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.applier import Applied
    from raftdjango.node.proposals.pending import Proposals
    from raftdjango.wire.worker_pb2 import LeaseKeys

SHARED_FILE = "right-of-way.v1"
SPARE_KEYS = 1024
"""Keys that a lease has beyond those that were request for."""
UNDER_LOCK_MS = 1000
"""A worker that keeps the applier waiting asks for keys with this timeout at most, and can do without them."""
KEYS_MAX, TABLES_MAX = 1024 * 1024, 4096

Leased = Callable[["range | NodeRefusal"], None]

_leasing: dict[bytes, float] = {}
"""The deadlines of leases that are on their way.  A worker may wait for one while it keeps the applier waiting."""


@contextmanager
def applier_waits(group_dir: Path, since_ns: int) -> Iterator[None]:
    """Tell the workers since when the applier waits: the file's first word says so while its first byte is locked."""
    import fcntl  # Windows has none, and imports this module for the system checks.

    if max(_leasing.copy().values(), default=0) > time.monotonic():
        since_ns = 1  # That is so long ago that workers give way at once.
    with ExitStack() as stack:
        with suppress(OSError):  # Only a node of an earlier release makes the file.
            file = os.open(group_dir / SHARED_FILE, os.O_RDWR)
            stack.callback(os.close, file)
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)
            os.pwrite(file, since_ns.to_bytes(8, sys.byteorder), 0)
            stack.callback(os.pwrite, file, bytes(8), 0)
        yield


@dataclass(slots=True)
class _Lease:
    keys: range = range(0)
    """The keys that no worker has got yet."""
    index: int = 0
    """The entry that made the lease."""


class Leases:
    """The keys that this node has leased for its workers, by table."""

    def __init__(self, proposals: Proposals, *, cluster_time_ms: Callable[[], int]) -> None:
        self._proposals = proposals
        self._cluster_time_ms = cluster_time_ms
        self._leases: dict[str, _Lease] = {}

    def lease(
        self,
        request: LeaseKeys,
        *,
        timeout_ms: int,
        deadline: float,
        leased: Leased,
        holds_lock: bool = False,
    ) -> None:
        """Give keys that follow each other, from a lease made after the worker's last change of the schema."""
        name, count = request.table, request.count
        if not name or not 0 < count <= KEYS_MAX:
            leased(NodeRefusal(Reason.BUSY, f"{count} keys of {name!r}: out of bounds"))
            return
        lease = self._leases.get(name, _Lease())
        keys = lease.keys[max(0, request.above + 1 - lease.keys.start) :]
        if lease.index > request.after and len(keys) >= count:
            lease.keys = keys[count:]
            leased(keys[:count])
            return
        if holds_lock and timeout_ms <= UNDER_LOCK_MS:
            # The applier waits for the turn's end.  The worker counts on by itself, and its commit checks that.
            leased(
                NodeRefusal(Reason.UNAVAILABLE, f"No keys of {name!r} are leased during a turn.")
            )
            return
        size = count if request.exact else count + SPARE_KEYS

        def settled(result: Applied | NodeRefusal) -> None:
            _leasing.pop(command.proposal_id, None)
            if isinstance(result, NodeRefusal) and result.reason is not Reason.UNCERTAIN:
                leased(result)  # A worker whose node stops, or is busy, asks again.
            elif isinstance(result, NodeRefusal) or result.verdict is None:
                leased(
                    NodeRefusal(Reason.UNAVAILABLE, f"No keys of {name!r} could be leased in time.")
                )
            elif result.verdict.kind is VerdictKind.OPERATIONAL_ERROR:
                leased(NodeRefusal(Reason.NOT_POSSIBLE, with_remedy(result.verdict.message)))
            elif result.verdict.kind is not VerdictKind.APPLIED:
                why = result.verdict.message or "the cluster took the lease too late"
                leased(
                    NodeRefusal(Reason.UNAVAILABLE, f"No keys of {name!r} could be leased: {why}")
                )
            else:
                new = range(result.verdict.first_key, result.verdict.first_key + size)
                if name in self._leases or len(self._leases) < TABLES_MAX:
                    self._leases[name] = _Lease(new[count:], result.index)
                leased(new[:count])

        expires_at_ms = self._cluster_time_ms() + 2 * (timeout_ms + 1000)
        command = Command(proposal_ids.next(), expires_at_ms, KeyLease(name, size))
        _leasing[command.proposal_id] = deadline
        self._proposals.submit(
            command.proposal_id, encode_command(command), deadline=deadline, settled=settled
        )
