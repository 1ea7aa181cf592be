"""Implements `raftctl restore --missing-rows`, which restores deleted rows and keeps later writes.

The rows come from the *earlier database*, which is a backup or a restore point in the archive. A
row is *missing* if its primary key exists in the earlier database but not in the cluster's.

1. `migrating.py` migrates the earlier database to the cluster's current schema.
   `migration_effects.py` aborts the restore if the migrations may have produced incorrect rows.
2. `links.py` finds the relationships between tables, and their behavior on deletion.
3. `plan.py` selects the rows and inserts them into a copy of the cluster's database as a trial.
   `files.py` reports the consequences for uploaded files.
4. `writing.py` inserts the rows into the cluster's database, using ordinary transactions.

`preparation.py` runs steps 1 to 3, and `scratch_tables.py` provides the scratch tables.
"""
