"""Test mode: a project's tests run against a cluster of one inside their own process.

A project imports nothing for that. Django's test runner creates each test database through
`creation.py`, which switches the database over. With `TEST = {"VERIFY": True}` in `DATABASES`, the
applier compares the result of each write with what the worker saw. `faults.py` makes commits fail.
"""

from __future__ import annotations
