"""Wait for the archive to catch up with a node."""

from __future__ import annotations

from raftdjango.formats.archive import open_archive
from tests.support.harness import applied_index
from tests.support.waiting import wait_until


def archived(cluster, name, directory, first=None, alias="default"):
    """Wait until the archive covers a node's current state, and return the timeline."""
    index = applied_index(cluster.database(name).with_name(cluster.databases[alias]))

    def reaching():
        timelines = open_archive(alias, directory).timelines()
        spans = timelines[-1].spans() if timelines else []
        is_whole = spans and spans[-1].last >= index and spans[-1].first <= (first or index + 9)
        return is_whole and timelines[-1]

    return wait_until(reaching, f"entry {index} in the archive")
