"""A lookup by time needs memory for only one segment, however many segments have clock jumps."""

import tracemalloc
from types import SimpleNamespace

from raftdjango.formats.archive.time_index import TimeIndex

ENTRIES = 2000


def peak_bytes(segments):
    """Return the peak memory for indexing a timeline whose clock runs at twice cluster time."""

    def entries(first, last):
        for index in range(first, last + 1):
            yield SimpleNamespace(index=index, cluster_ms=10 * index, time_ms=20 * index)

    def segment_ranges():
        for last in range(ENTRIES, (segments + 1) * ENTRIES, ENTRIES):
            first = last - ENTRIES + 1
            times = {"cluster_ms": 10 * last, "earliest_ms": 20 * first, "latest_ms": 20 * last}
            yield SimpleNamespace(first=first, last=last, **times), first

    tracemalloc.start()
    try:
        TimeIndex(SimpleNamespace(entries=entries, without_overlaps=segment_ranges))
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_does_not_grow_with_the_timeline():
    assert peak_bytes(30) < 2 * peak_bytes(3)
