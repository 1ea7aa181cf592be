"""`raftctl history`: what the transactions of some minutes have changed.

* `window.py` finds the entries of those minutes.
* `reading.py` replays the archive, since many entries do not say which rows they change.
* `counting.py` has SQLite count those rows.
* `terms.py` says what the rows of raftdjango's own tables stand for.
* `summary.py` keeps the changes that an operator is most likely to look for.
"""
