"""The local database of a member or a replica: applying entries, checking it and replacing it.

local.py               the open database
applier_runner.py      passes committed entries to the applier
long_entry.py          detects an entry that takes a long time to apply
sqlite_lock_holder.py  identifies the processes that hold SQLite's locks
stale_indexes.py       decides when to rebuild indexes
syncing.py             syncs the database, and repairs its files after a failed sync
wal_truncation.py      decides when to empty SQLite's write-ahead log
reader_drain.py        empties that log although readers always overlap
reserve.py             stops the applier before the disk is completely full
stored_state.py        reads the state of a database that is not open

corruption.py          detects corrupt or deleted database files
comparing.py           compares the database with the databases of other nodes
integrity_check.py     checks the database file and computes the digests for a comparison
quarantine.py          moves corrupt files to quarantine
healing_history.py     logs automatic repairs and limits their rate

snapshots.py           serves snapshots to other nodes
installing.py          downloads and installs a snapshot from another node
uploads.py             stores the files that `raftctl restore` uploads
"""
