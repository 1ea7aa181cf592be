"""Low-level helpers: durable writes, permissions, free space, transfers, locations and forks.

For the Django storage backend that replicates uploaded files, see `raftdjango.storage`.
"""
