"""The entries that are read from before a log's beginning are exactly the committed entries."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from raftcore.storage.compacted import read_compacted_entries
from tests.raftcore.storage.logs import files, open_log, run, snapshot, write
from tests.raftcore.storage.random_operations import drawn_append, drawn_compaction


@pytest.mark.parametrize("seed", range(10))
def test_replaced_entries_are_never_returned(tmp_path, seed):
    rng = Random(seed)
    final_entries = []
    found_count = 0
    for term in range(1, 40):
        with closing(open_log(tmp_path)) as log:
            for _ in range(3):
                if entries := drawn_append(rng, log, term):
                    final_entries[entries[0].index - 1 :] = entries
                    log.append(None, entries)
                if rng.random() < 0.8:
                    log.sync()
            log.sync()
            if compaction := drawn_compaction(rng, log):
                log.compact(*compaction)
            end = log.first_index - 1
        before = files(tmp_path)
        found = read_compacted_entries(tmp_path)
        assert found == final_entries[end - len(found) : end]
        assert files(tmp_path) == before
        found_count += len(found)
    assert found_count


def test_a_log_that_was_replaced_with_a_snapshot_has_no_earlier_entries(tmp_path):
    with closing(open_log(tmp_path)) as log:
        write(log, run(1, 10))
        log.compact(snapshot(6), 6)
    assert read_compacted_entries(tmp_path) == run(1, 6)
    with closing(open_log(tmp_path)) as log:
        log.reset(snapshot(10, term=2))
        write(log, run(11, 12, term=2))
    assert read_compacted_entries(tmp_path) == []
