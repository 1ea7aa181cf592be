"""Helpers for files: durable writes, permissions, free space, transfers and storage locations.

For the Django storage backend that replicates uploaded files, see `raftdjango.storage`.
"""
