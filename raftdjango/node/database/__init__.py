"""A node's own database, on a member and on a replica: applied to, watched, compared and replaced.

* `local.py` is the open database, and `applier_runner.py` applies entries to it.
* `corruption.py` watches its files, and `comparing.py` compares it with other nodes'.
* `snapshots.py` gives other nodes a copy of it, and `installing.py` takes theirs.
* `uploads.py` keeps the files with which `raftctl restore` replaces it.
"""
