"""Test mode, in which a project's tests run against an in-process, single-node cluster.

A project does not need to import anything to enable test mode. Django's test runner creates each
test database through `creation.py`, which connects the database to the in-process cluster. The
databases of the cache and uploads are replaced earlier, by `runs.py` and `scratch.py`.

If the database has `"TEST": {"VERIFY": True}` in `DATABASES`, the applier verifies that each write
produces the same rows as it did in the local transaction. Tests can use `faults.py` to make commits
fail, and to make reads stale.
"""

from __future__ import annotations
