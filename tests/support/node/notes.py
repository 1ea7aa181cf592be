"""Fills the logs of simulated nodes with notes, and checks that none is lost."""

from __future__ import annotations

from contextlib import contextmanager

from raftdjango.formats.entries import ApplyResultKind
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, insert, make_table
from tests.support.waiting import wait_until

NOTE_BYTES = 8000
ENOUGH = 20
"""The number of notes that triggers log compaction with the `small_logs` fixture."""


class Notes:
    """Writes the notes 1, 2, ... through a node. `through` changes the node."""

    def __init__(self, cluster, name: str, size: int = NOTE_BYTES) -> None:
        self.cluster = cluster
        self.written = 0
        self._size = size
        self.proposals: list[tuple[bytes, bytes]] = []
        self.through(name)

    def through(self, name: str) -> Notes:
        self.client = self.cluster.client(name)
        return self

    def write(self, count: int = 1) -> None:
        for _ in range(count):
            self._write(self._size)

    def _write(self, size: int) -> None:
        key = self.written + 1
        note = insert(self.cluster.version, key, f"{key} ".ljust(size, "x"))
        self.proposals.append(command(note, client=self.client, expires_in_ms=600_000))
        outcome = self.client.propose(*self.proposals[-1], timeout_s=NODE_TIMEOUT_S)
        assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
        self.written = key

    @contextmanager
    def steadily(self):
        """Write ten short notes a second before, during and after the block. No write may fail."""
        goes_on = True

        def write() -> None:
            while goes_on:
                self._write(10)
                self.cluster.pass_time(0.1)

        def await_more() -> None:
            due = self.written + 2
            wait_until(lambda: self.written >= due or writing.done(), "more notes")

        writing = self.cluster.begin(write)
        await_more()
        yield
        await_more()
        goes_on = False
        writing.result()

    def assert_everywhere(self) -> None:
        """Wait for the running nodes to settle, and assert that each has every note once."""
        self.cluster.assert_equal()
        for name in self.cluster.running:
            keys = [key for (key,) in self.cluster.rows(name, "SELECT id FROM note ORDER BY id")]
            assert keys == list(range(1, self.written + 1))


def form_with_notes(cluster) -> Notes:
    """Form a cluster with the table `note`, and return a writer on n1."""
    cluster.version = make_table(cluster.form().client("n1"))
    return Notes(cluster, "n1")


def log_directory(cluster, name: str, group: str = GROUP):
    return cluster.settings(name).group_dir(group) / "log"


def first_index(cluster, name: str) -> int:
    return cluster.status(name).get("log_first_index", 0)


def await_compaction(cluster, *names: str, beyond: int = 1) -> None:
    for name in names or cluster.running:
        wait_until(lambda name=name: first_index(cluster, name) > beyond, f"{name} to compact")


def await_reason(cluster, name: str, words: str) -> str:
    """Wait until a node's `not_ready_reason` contains `words`, and return the whole reason."""

    def reason() -> str:
        found = cluster.status(name).get("not_ready_reason") or ""
        return found if words in found else ""

    return wait_until(reason, f"{name} to say {words!r}")
