"""What only a member does, beside Raft itself: it forms a cluster, joins, and heals from the others.

* `bootstrap.py` forms a cluster or has this machine let into one, and `changes.py` admits machines.
* `facts.py` exchanges what members must know of each other, and `versions.py` compares releases.
* `majority.py` judges comparisons. `healing.py`, `successor.py` and `fetching.py` replace files.
"""
