"""The parameters that a seed selects: the cluster, its network, its disks and its faults.

This is swarm testing. If all faults were always enabled, some would mask the bugs that others
expose. So each seed enables a random subset of faults, and picks its own limits.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from raftcore import Config, Membership

MS = 1000
"""Simulated time is counted in whole microseconds."""
ELECTION_TIMEOUT_MS = 150
HEARTBEAT_MS = 30
WRITE_STALL_MS = 600
RATES = (950, 1050)
"""The range of skewed clock rates, in parts per thousand."""
CLOCK_DRIFT = 0.12
"""Slightly more than the largest relative difference between `RATES`."""

FAULTS = (
    "crash",
    "crash all",
    "pause",
    "disk stall",
    "split",
    "isolate",
    "isolate leader",
    "one way",
    "cut link",
    "transfer",
    "freeze",
    "failed sync",
    "full disk",
    "bit flip",
    "bit flip in a snapshot",
    "false alarm",
)
REMAINING_TROUBLES = (
    "none",
    "minority down",
    "minority isolated",
    "minority deaf",
    "minority mute",
    "minority disk stuck",
    "link cut",
)
"""Faults that remain in place while the cluster must resume service."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one run."""

    voters: tuple[str, ...]
    fault_time_us: int
    faults: tuple[str, ...]
    fault_every_us: int
    duel: bool
    """Whether the last fault is `Faults.duel`, after which the longest log may be outdated."""
    remaining_trouble: str
    # The network.
    loss: float
    duplication: float
    delay_max_us: int
    straggler: float
    """The share of messages that are delayed by up to two election timeouts."""
    fifo: bool
    cut_in_flight: bool
    """Whether a partition also drops messages that are in flight."""
    through_codec: bool
    # Disks.
    write_max_us: int
    keeps_unsynced: bool
    """Whether a crash may leave writes on disk that were never reported durable."""
    read_early: bool
    """Whether readers see writes before they are durable."""
    segment_bytes: int
    """The segment size of the real log, or 0 for an in-memory log."""
    # Snapshots.
    snapshots: bool
    snapshot_log_bytes: int
    snapshot_trailing_entries: int
    snapshot_every_us: int
    """The average time between snapshots that the core did not request, or 0 for none."""
    snapshot_max_us: int
    """The longest time that writing a snapshot takes."""
    snapshot_padding: int
    """Padding bytes added to each snapshot."""
    chunk_bytes: int
    gives_up_us: int
    """How long a sender waits for a response before it gives up."""
    stream_bytes_per_s: int
    """The rate limit for sending snapshots, or 0 for no limit."""
    sends_on: bool
    """Whether a deposed leader continues its snapshot transfers."""
    state_on_disk: bool
    """Whether state machines survive a crash. Otherwise they restart from the newest snapshot."""
    # Processes.
    crash_at_steps: bool
    """Whether crashes are also injected between the steps of snapshot handling."""
    turn_max_us: int
    """How long inputs are collected before effects are taken, or 0 to take effects at once."""
    apply_max_us: int
    rates: tuple[int, ...]
    """How fast each node's clock runs, in parts per thousand."""
    churn_every_us: int
    """The average time between membership changes, or 0 for no changes."""
    witnesses: bool
    """Whether some new members are witnesses."""
    founding_witnesses: tuple[str, ...]
    """The initial voters that are witnesses."""
    priorities: tuple[int, ...]
    # Clients.
    propose_every_us: int
    burst_max: int
    data_bytes_max: int
    clients: int
    keys: int
    think_us: int
    """How long a client waits between two operations, on average."""
    reads: bool
    """Whether clients may use ReadIndex reads. Otherwise all reads go through the log."""
    lease_reads: bool
    forwarded: float
    """The share of proposals treated as forwarded by a member, which triggers `hurry`."""
    # The core's limits.
    append_bytes_max: int
    inflight_max: int
    inflight_bytes_max: int
    uncommitted_bytes_max: int
    apply_bytes_max: int
    cache_bytes_max: int
    gather_ms: int

    def config(self, node_id: str, *, witness: bool = False) -> Config:
        return Config(
            node_id=node_id,
            witness=witness,
            priority=self.priorities[int(node_id[1:]) % len(self.priorities)],
            election_timeout_ms=ELECTION_TIMEOUT_MS,
            heartbeat_ms=HEARTBEAT_MS,
            append_bytes_max=self.append_bytes_max,
            inflight_max=self.inflight_max,
            inflight_bytes_max=self.inflight_bytes_max,
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            apply_bytes_max=self.apply_bytes_max,
            cache_bytes_max=self.cache_bytes_max,
            gather_ms=self.gather_ms,
            write_stall_ms=WRITE_STALL_MS,
            lease_reads=self.lease_reads,
            clock_drift=CLOCK_DRIFT,
            snapshots=self.snapshots,
            snapshot_log_bytes=self.snapshot_log_bytes,
            snapshot_trailing_entries=self.snapshot_trailing_entries,
        )

    @property
    def membership(self) -> Membership:
        return Membership(frozenset(self.voters), witnesses=frozenset(self.founding_witnesses))


def draw(rng: random.Random) -> Plan:
    """Return a random plan."""
    size = rng.choices((1, 3, 5), (1, 8, 4))[0]
    voters = tuple(f"n{number}" for number in range(1, size + 1))
    faults = tuple(fault for fault in FAULTS if rng.random() < 0.4)
    small = rng.random() < 0.3
    turn_max_us = rng.choice((0, 0, 1, 10)) * MS
    skewed = rng.random() < 0.5
    lease_reads = rng.random() < 0.3
    if lease_reads:
        # Leases rely on clocks, so a frozen clock breaks them.
        faults = tuple(fault for fault in faults if fault != "freeze")
    segment_bytes = 0
    if "bit flip" in faults or rng.random() < 0.1:
        segment_bytes = rng.choice((4096, 65536))
    snapshot_log_bytes = rng.choice((0, 600, 2000, 6000))
    # With a witness, a committed entry's data may be on only one disk, so rule out corruption.
    witnesses = not {"bit flip", "bit flip in a snapshot"} & set(faults) and rng.random() < 0.7
    founding = voters[1 + size // 2 :] if witnesses and rng.random() < 0.4 else ()
    return Plan(
        voters=voters,
        fault_time_us=rng.randint(1500, 5000) * MS,
        faults=faults,
        fault_every_us=rng.choice((60, 150, 400)) * MS,
        duel=size > 1 and rng.random() < 0.15,
        remaining_trouble=rng.choice(REMAINING_TROUBLES) if size > 1 else "none",
        loss=rng.choice((0.0, 0.0, 0.02, 0.15)),
        duplication=rng.choice((0.0, 0.02, 0.15)),
        delay_max_us=rng.choice((1, 5, 20)) * MS,
        straggler=rng.choice((0.0, 0.0, 0.02)),
        fifo=rng.random() < 0.3,
        cut_in_flight=rng.random() < 0.5,
        through_codec=rng.random() < 0.15,
        write_max_us=rng.choice((0, 2, 10, 60)) * MS,
        keeps_unsynced=rng.random() < 0.6,
        read_early=rng.random() < 0.5,
        segment_bytes=segment_bytes,
        snapshots=rng.random() < 0.85,
        snapshot_log_bytes=snapshot_log_bytes,
        snapshot_trailing_entries=rng.choice((0, 0, 3, 20)),
        snapshot_every_us=rng.choice((0, 40, 200) if snapshot_log_bytes else (40, 200)) * MS,
        snapshot_max_us=rng.choice((1, 20, 100)) * MS,
        snapshot_padding=rng.choice((0, 600, 1500)),
        chunk_bytes=rng.choice((40, 150, 1000)),
        gives_up_us=rng.choice((100, 400, 1500)) * MS,
        stream_bytes_per_s=rng.choice((0, 0, 5000)),
        sends_on=rng.random() < 0.5,
        state_on_disk=rng.random() < 0.5,
        crash_at_steps=rng.random() < 0.5,
        turn_max_us=turn_max_us,
        # Small batches must be applied quickly, or the state machine would fall behind.
        apply_max_us=rng.choice((0, 1) if small else (0, 2, 20)) * MS,
        rates=tuple(rng.randint(*RATES) if skewed else 1000 for _ in voters),
        churn_every_us=rng.choice((0, 0, 60, 200)) * MS,
        witnesses=witnesses,
        founding_witnesses=founding,
        priorities=tuple(rng.randint(1, 3) for _ in range(5)) if rng.random() < 0.4 else (1,),
        propose_every_us=rng.choice((4, 15, 60)) * MS,
        burst_max=rng.choice((1, 1, 5)),
        data_bytes_max=rng.choice((8, 64, 400)),
        clients=rng.choice((2, 4, 8)),
        keys=rng.choice((1, 3, 10)),
        think_us=rng.choice((5, 20, 80)) * MS,
        reads=rng.random() < 0.8,
        lease_reads=lease_reads,
        append_bytes_max=rng.choice((1, 200, 1000)) if small else 1 << 20,
        inflight_max=rng.choice((1, 2, 4)) if small else 64,
        inflight_bytes_max=rng.choice((1, 500, 2000)) if small else 8 << 20,
        uncommitted_bytes_max=rng.choice((1, 1000)) if small else 64 << 20,
        apply_bytes_max=rng.choice((2000, 2000 if turn_max_us else 1)) if small else 16 << 20,
        cache_bytes_max=rng.choice((1, 300, 3000)) if small else 16 << 20,
        gather_ms=rng.choice((0, 0, 2, 5)),
        forwarded=rng.choice((0.0, 0.1, 1.0)),
    )
