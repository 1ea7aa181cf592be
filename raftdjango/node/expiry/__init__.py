"""Removes the copies of deleted data from a member's disk, even if the site never writes again.

log.py             discards old log entries and undo backups, on a schedule
schedule.py        stores that schedule
unused_uploads.py  purges the chunks of deleted uploads

The database file and its `-wal` file are the same on a replica, so they are handled elsewhere (see
`applier/database.py` and `node/database/local.py`).
"""
