"""Implements `raftctl restore --missing-rows`, which restores deleted rows and keeps later writes.

The rows come from the *earlier database*, which is a backup or a restore point in the archive.

1. `migrating.py` applies the migrations that the cluster has run since then to the earlier
   database. `migration_effects.py` aborts the restore if they may have produced incorrect rows.
2. `links.py` finds the relationships between tables, and how each one handles deletions.
3. `plan.py` selects the rows and inserts them into a copy of the cluster's database as a trial.
   `files.py` reports the consequences for uploaded files.
4. `writing.py` inserts the rows into the cluster's database, using ordinary transactions.

`scratch.py` runs steps 1 to 3, and `deleted_rows.py` provides their scratch tables.
"""
