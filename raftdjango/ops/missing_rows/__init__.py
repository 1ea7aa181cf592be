"""`raftctl restore --missing-rows`: brings back rows that are gone, and keeps all later writes.

1. `migrating.py` gives the old database the migrations that the cluster has had since, and
   `migration_effects.py` refuses the rows that those may have spoiled.
2. `links.py` says which tables refer to which, and what deleting a parent does to its children.
3. `plan.py` chooses the rows, and tries them out on a copy of the cluster's database.
   `files.py` says what that means for uploaded files.
4. `writing.py` inserts them in ordinary transactions.
"""
