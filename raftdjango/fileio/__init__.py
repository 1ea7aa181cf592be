"""Low-level file handling: durable writes, permissions, free space, transfers and backup locations.

For the Django storage backend that replicates uploaded files, see `raftdjango.storage`.
"""
