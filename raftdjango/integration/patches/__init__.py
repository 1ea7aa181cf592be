"""Patches that raftdjango applies to Django. See `table.py` for the full list."""
