"""Slow disks and appliers for simulated machines, and a generator of transactions."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import BlindDelete, Command, WriteSet, encode_command
from raftdjango.node.raft import log_writer
from tests.support.node.nodes import GROUP, NOTES, asking

COMMIT_TIMEOUT_S = 10


def slow_log(cluster, name: str, seconds: float, group: str = GROUP) -> None:
    """Make each sync of a machine's log take `seconds`. Call `keep_logs_off_the_loop` first."""
    disk = cluster[name].disk
    directory = cluster.settings(name).group_dir(group)

    def sync(file) -> None:
        if Path(file.name).is_relative_to(directory):
            cluster.pass_time(seconds)
        type(disk).sync(disk, file)

    disk.sync = sync


def keep_logs_off_the_loop(monkeypatch) -> None:
    """Leave all syncs to the logs' threads, since no virtual time passes on an event loop."""
    monkeypatch.setattr(log_writer, "LOG_INLINE_ENTRIES_MAX", -1)


def slow_applier(cluster, name: str, seconds: float) -> None:
    """Make a machine's applier take `seconds` for each batch."""
    cluster[name].before_applying = lambda: cluster.pass_time(seconds)


def starve(cluster, name: str, pause_s: float) -> None:
    """Give a raftnode the processor for only a moment after each pause of about `pause_s`."""
    process = cluster[name].process
    rng = cluster.rng_of(f"pauses of {name}")

    def schedule() -> None:
        while process.alive:
            process.paused = True
            cluster.pass_time(pause_s * rng.uniform(0.5, 1.5))
            process.resume()
            cluster.pass_time(0.005)

    cluster.begin(schedule)


class Traffic:
    """One machine's application processes. Each tries to begin a transaction every `interval_s`."""

    def __init__(
        self,
        cluster,
        name: str,
        interval_s: float,
        workers: int = 1,
        group: str = GROUP,
        hold_s=0.0,
    ) -> None:
        self._hold_s = hold_s
        self._cluster = cluster
        self._name = name
        self._interval_s = interval_s
        self._group = group
        self.waits: list[float] = []
        """How long each committed transaction has waited for the write lock."""
        self.failures: list[str] = []
        self._goes_on = True
        self._calls = [cluster.begin(self._work) for _ in range(workers)]

    def finish(self) -> None:
        self._goes_on = False
        for call in self._calls:
            call.result()

    def _work(self) -> None:
        cluster = self._cluster
        with closing(cluster.client(self._name, self._group)) as client:
            while self._goes_on:
                began = cluster.now
                token = proposal_ids.next()
                try:
                    self.waits.append(self._transact(client, token))
                except (ClusterUnavailable, CommitUncertain) as error:
                    self.failures.append(f"{error}")
                    client.unlock(token)
                cluster.pass_time(began + self._interval_s - cluster.now)

    def _transact(self, client, token: bytes) -> float:
        cluster = self._cluster
        began = self._cluster.now
        take = asking(token, hold_limit_ms=32_000, stall_timeout_ms=1000 * COMMIT_TIMEOUT_S)
        while not (state := client.lock(take, timeout_s=COMMIT_TIMEOUT_S)).granted:
            if not state.waiting or cluster.now - began >= ACQUIRE_TIMEOUT_S:
                raise ClusterUnavailable(state.reason)
        waited_s = cluster.now - began
        if self._hold_s:
            cluster.pass_time(self._hold_s)
        body = WriteSet(cluster.version, (BlindDelete(NOTES, ((1,),)),))
        command = Command(token, client.cluster_time_ms() + 2000 * COMMIT_TIMEOUT_S, body)
        client.propose(
            token, encode_command(command), timeout_s=COMMIT_TIMEOUT_S, wait_while_applying=True
        )
        return waited_s
