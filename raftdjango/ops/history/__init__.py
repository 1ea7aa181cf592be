"""Implements `history`, which lists the changes made during a time range.

* `window.py` finds the log entries in the time range.
* `reading.py` replays the archive, because many entries do not record which rows they change.
* `counting.py` counts the changed rows during the replay.
* `changed_columns.py` finds the columns that each entry changes.
* `earlier_updates.py` finds the deletions that began with an update in an earlier transaction.
* `series.py` merges the transactions that belong together into one change.
* `terms.py` describes the rows of raftdjango's own tables as files, tasks and shard keys.
* `summary.py` describes a change, and decides which of its deletions and updates can be undone.
* `selection.py` selects the changes that an operator is most likely to be looking for.
"""
