"""Implements `raftctl history`, which lists the changes made during a time range.

* `window.py` finds the log entries in the time range.
* `reading.py` replays the archive, because many entries do not record which rows they change.
* `counting.py` counts the changed rows during the replay.
* `cleared_files.py` finds the deletions that began by clearing a `FileField`.
* `terms.py` describes the rows of raftdjango's own tables as files, tasks and shard keys.
* `summary.py` selects the changes that an operator is most likely to be looking for.
* `overview.py` makes that selection across all databases, for `raftdjango history`.
"""
