"""Serves workers of releases without the write lock, until they are restarted after an upgrade.

These workers take automatic keys from ranges that the node leases for them. They also keep SQLite's
own write lock until they read in a shared file that the applier waits for it. A later release
deletes this module.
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
"""The keys that a lease has in addition to those that the worker asked for."""
UNDER_LOCK_MS = 1000
"""A worker that keeps the applier waiting asks for keys with at most this timeout. It can go on
without them.
"""
KEYS_MAX, TABLES_MAX = 1024 * 1024, 4096

Leased = Callable[["range | NodeRefusal"], None]

_leasing: dict[bytes, float] = {}
"""The deadlines of the leases that are proposed and not yet applied, by proposal id. A worker may
be waiting for such a lease while it keeps the applier waiting.
"""


@contextmanager
def applier_waits(group_dir: Path, since_ns: int) -> Iterator[None]:
    """Tell legacy workers since when the applier has been waiting for SQLite's write lock.

    The time is in the first eight bytes of the shared file, and is valid while the first byte is
    locked.
    """
    import fcntl  # Windows has no fcntl, but imports this module for the system checks.

    if max(_leasing.copy().values(), default=0) > time.monotonic():
        since_ns = 1  # That is so long ago that workers yield at once.
    with ExitStack() as stack:
        with suppress(OSError):  # Only a node of an earlier release creates the file.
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
    """The log index of the entry that granted the lease."""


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
        """Call `leased` with a range of consecutive keys, or with a refusal.

        The keys come from a lease that is newer than the worker's last change of the schema.
        `holds_lock` says whether the worker has the exclusive lock.
        """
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
            # No lease can be applied until the worker releases its lock. So the worker continues
            # its keys by itself, and the applier checks them at the commit.
            leased(
                NodeRefusal(Reason.UNAVAILABLE, f"No keys of {name!r} are leased during a turn.")
            )
            return
        size = count if request.exact else count + SPARE_KEYS

        def settled(result: Applied | NodeRefusal) -> None:
            _leasing.pop(command.proposal_id, None)
            if isinstance(result, NodeRefusal) and result.reason is not Reason.UNCERTAIN:
                leased(result)  # The worker asks again if its node is stopping or busy.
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
