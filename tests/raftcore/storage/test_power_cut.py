"""Tests that no acknowledged write is lost, at whichever operation the power fails."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftcore.storage import LogStore, MemoryLog, WriteAheadLog
from raftcore.types import Entry, HardState, SnapshotMeta
from tests.raftcore.storage.disks import PowerCut, PowerCutDisk, QuickDisk
from tests.raftcore.storage.logs import SMALL_SEGMENT, content, entry, open_log, snapshot, write
from tests.support.sweeps import sweep_seeds

NEVER = 1 << 30
Step = Callable[[LogStore], None]
State = tuple[HardState, SnapshotMeta | None, int, list[Entry]]


def state(log: LogStore) -> State:
    return log.hard_state, log.snapshot, log.first_index, content(log)


def written(hard_state: HardState, entries: list[Entry]) -> Step:
    def step(log: LogStore) -> None:
        log.append(hard_state, entries)
        log.sync()

    return step


def in_new_segment(write_step: Step) -> Step:
    def step(log: LogStore) -> None:
        if isinstance(log, WriteAheadLog):
            log.end_segment()
        write_step(log)

    return step


def compacted(meta: SnapshotMeta, through: int) -> Step:
    return lambda log: log.compact(meta, through)


def replaced(meta: SnapshotMeta, hard_state: HardState) -> Step:
    """Return a step that installs a snapshot together with a term that is not yet synced."""

    def step(log: LogStore) -> None:
        log.append(hard_state, [])
        log.reset(meta)
        log.sync()

    return step


@dataclass
class Story:
    """A sequence of atomic steps, and the number of them that the log has acknowledged."""

    steps: list[Step]
    acknowledged: int = 0

    @classmethod
    def drawn(cls, rng: random.Random, *, snapshots: bool = True) -> Story:
        """Draw random batches, some of which replace a suffix, with snapshots between them."""
        steps: list[Step] = []
        twin = MemoryLog()
        for term in range(1, 13):
            last = twin.last_index
            covered = twin.snapshot.index if twin.snapshot else 0
            first = max(covered + 1, last - rng.randrange(5)) if rng.random() < 0.3 else last + 1
            entries = [
                entry(index, term, bytes([term]) * rng.choice((0, 50, 700, 3000)))
                for index in range(first, first + rng.randrange(1, 6))
            ]
            steps.append(written(HardState(term, rng.choice((None, "n1"))), entries))
            if term % 4 == 0:
                steps[-1] = in_new_segment(steps[-1])
            steps[-1](twin)
            if not snapshots or rng.random() < 0.5:
                continue
            if rng.random() < 0.3:
                meta = snapshot(twin.last_index + rng.randrange(1, 9), term)
                steps.append(replaced(meta, HardState(term, "n3")))
            else:
                index = rng.randint(max(covered, twin.first_index), twin.last_index)
                meta = snapshot(index, twin.term(index))
                steps.append(compacted(meta, rng.randint(twin.first_index - 1, index)))
            steps[-1](twin)
        return cls(steps)

    def write(self, log: LogStore) -> None:
        """Perform the steps that the log has not yet acknowledged."""
        for step in self.steps[self.acknowledged :]:
            step(log)
            self.acknowledged += 1

    def states(self) -> Iterator[State]:
        """Yield the valid states: after the acknowledged steps, and after the step in progress."""
        twin = MemoryLog()
        for step in self.steps[: self.acknowledged]:
            step(twin)
        yield state(twin)
        if self.acknowledged < len(self.steps):
            self.steps[self.acknowledged](twin)
        yield state(twin)

    def check_and_resume(self, log: LogStore) -> None:
        """Assert that the log is in a valid state, and count the step in progress if it
        survived.
        """
        possible = list(self.states())
        found = state(log)
        # The term that came with a snapshot may become durable before the snapshot does.
        assert found in possible or (found[1:] == possible[0][1:] and found[0] == possible[1][0])
        if found != possible[0] and found == possible[1]:
            self.acknowledged += 1


def run_until_the_cut(directory: Path, story: Story, disk: PowerCutDisk) -> bool:
    """Write the story's steps, and return whether a power failure interrupted them."""
    log = None
    try:
        log = open_log(directory, disk)
        story.write(log)
    except PowerCut:
        return True
    finally:
        if log is not None:
            with suppress(PowerCut):
                log.close()
    return False


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", range(6))
def test_a_power_cut_at_any_operation_loses_nothing_acknowledged(tmp_path: Path, seed: int) -> None:
    steps = Story.drawn(random.Random(seed), snapshots=seed > 1).steps
    operations = 0
    while True:
        rng = random.Random(f"{seed} {operations}")
        story = Story(steps)
        directory = tmp_path / str(operations)
        disk = PowerCutDisk(operations)
        cut = run_until_the_cut(directory, story, disk)
        disk.lose(rng)
        with closing(open_log(directory)) as log:
            story.check_and_resume(log)
            story.write(log)
            assert state(log) == next(story.states())
        if not cut:
            break
        operations += 1
    assert operations > 3 * len(story.steps)


@sweep_seeds(60, quick=30)
def test_a_log_survives_one_power_cut_after_another(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    story = Story.drawn(rng)
    while story.acknowledged < len(story.steps):
        disk = PowerCutDisk(rng.randrange(1, 16))
        run_until_the_cut(tmp_path, story, disk)
        disk.lose(rng)
        with closing(open_log(tmp_path)) as log:
            story.check_and_resume(log)
    with closing(open_log(tmp_path, QuickDisk())) as log:
        assert state(log) == next(story.states())


def killed_at_each_operation(
    tmp_path: Path, seed: int
) -> Iterator[tuple[random.Random, Story, Path, PowerCutDisk]]:
    """Yield a log killed at each operation in turn, with its unsynced writes still cached."""
    steps = Story.drawn(random.Random(seed), snapshots=seed > 1).steps
    operations = 0
    cut = True
    while cut:
        story = Story(steps)
        directory = tmp_path / str(operations)
        disk = PowerCutDisk(operations)
        cut = run_until_the_cut(directory, story, disk)
        disk.operations = NEVER
        yield random.Random(f"{seed} {operations}"), story, directory, disk
        operations += 1


@pytest.mark.extended
@sweep_seeds(8, quick=3)
def test_state_recovered_after_kill_survives_power_cut(tmp_path: Path, seed: int) -> None:
    # The next process relies on what it reads, so opening the log must make that durable.
    for rng, _, directory, disk in killed_at_each_operation(tmp_path, seed):
        with closing(open_log(directory, disk)) as log:
            found = state(log)
        disk.lose(rng)
        with closing(open_log(directory, disk)) as log:
            assert state(log) == found


@pytest.mark.extended
@sweep_seeds(8, quick=3)
def test_writes_after_kill_survive_power_cut(tmp_path: Path, seed: int) -> None:
    # The new process writes to files that the killed process may not have synced.
    for rng, story, directory, disk in killed_at_each_operation(tmp_path, seed):
        with closing(open_log(directory, disk)) as log:
            story.check_and_resume(log)
            story.write(log)
            written = state(log)
        disk.lose(rng)
        with closing(open_log(directory, disk)) as log:
            assert state(log) == written


class FailingDirectorySyncDisk(PowerCutDisk):
    """A disk on which one directory sync fails, after which the kernel treats it as written."""

    def __init__(self) -> None:
        super().__init__(NEVER)
        self.failing = False
        self._taken_for_written: list[tuple[Path, bytes | None]] = []

    def rename(self, path: Path, to: Path) -> None:
        super().rename(path, to)
        self._taken_for_written = [name for name in self._taken_for_written if name[0] != to]

    def sync_folder(self, directory: Path) -> None:
        if not self.failing or not self._names:
            super().sync_folder(directory)
            return
        self.failing = False
        self._taken_for_written, self._names = self._names, []
        raise OSError(5, "Input/output error")

    def lose_all_names(self) -> None:
        for path, before in reversed(self._taken_for_written + self._names):
            assert before is None
            path.unlink()


def test_preallocated_segment_name_is_durable_before_use(
    tmp_path: Path,
) -> None:
    disk = FailingDirectorySyncDisk()
    open_log(tmp_path, disk).close()
    disk.failing = True
    log = WriteAheadLog.open(tmp_path, segment_bytes=SMALL_SEGMENT, disk=disk)
    for index in (1, 2):
        write(log, [entry(index, data=bytes(3000))], HardState(index, "n1"))
    written = state(log)
    log.close()
    disk.lose_all_names()
    with closing(open_log(tmp_path, disk)) as log:
        assert state(log) == written
