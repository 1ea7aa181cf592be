"""Writes, stores, checks and compares backups, and rebuilds a database from the archive.

`backup.py` copies one database, `manifest.py` makes a directory of such files into a backup, and
`catalog.py` finds and chooses backups. Only `older_layouts.py` knows those without a manifest.
"""
