"""Patches that raftdjango applies to Django. They are listed in and applied by `table.py`."""
