"""All mutants, in the order of `MISTAKES`."""

from __future__ import annotations

from tests.raftcore.mutants import (
    compaction,
    early_commit,
    membership,
    one_round_trip,
    protocol,
    reads,
    sequences,
    snapshots,
    storage,
)

MUTANTS = tuple(
    sorted(
        (
            *protocol.SIMULATED,
            *protocol.TESTED,
            *sequences.TESTED,
            *membership.TESTED,
            *reads.TESTED,
            *snapshots.TESTED,
            *compaction.TESTED,
            *storage.TESTED,
            *early_commit.TESTED,
            *one_round_trip.TESTED,
            *one_round_trip.GRANTS,
        ),
        key=lambda mutant: mutant.item or 1000,
    )
)
